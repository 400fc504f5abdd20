package jjq.spark.write;

import com.fasterxml.jackson.databind.node.ObjectNode;
import jjq.spark.internals.RunningQuery;
import org.apache.spark.sql.catalyst.util.DateTimeUtils;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.internal.SQLConf;

/** Delta Lake's settings for a write, and the streaming query on whose behalf it runs. */
public final class Session {
  static final String APP_ID = "spark.databricks.delta.write.txnAppId";
  private static final String VERSION = "spark.databricks.delta.write.txnVersion";
  public static final String OVERWRITE_MODE = "spark.sql.sources.partitionOverwriteMode";

  private Session() {}

  public static ObjectNode describe(ObjectNode arguments) {
    ObjectNode session = arguments.putObject("session");
    for (String name :
        new String[] {
          APP_ID,
          VERSION,
          OVERWRITE_MODE,
          "spark.databricks.delta.schema.autoMerge.enabled",
          "spark.databricks.delta.commitInfo.userMetadata"
        }) {
      if (SQLConf.get().contains(name)) {
        session.put(name, SQLConf.get().getConfString(name));
      }
    }
    for (String name :
        new String[] {RunningQuery.QUERY_ID, "spark.jobGroup.id", "spark.job.tags"}) {
      session.put(name, SparkSession.active().sparkContext().getLocalProperty(name));
    }
    return arguments;
  }

  /**
   * Returns a region or an offset, also if the setting has an abbreviation that only Java knows.
   */
  static String timeZone() {
    return DateTimeUtils.getZoneId(SQLConf.get().sessionLocalTimeZone()).normalized().getId();
  }

  /** With this setting, a write that forgets its own version fails instead of being skipped. */
  public static void committed() {
    if (SQLConf.get()
        .getConfString(VERSION + ".autoReset.enabled", "false")
        .trim()
        .equalsIgnoreCase("true")) {
      SQLConf.get().unsetConf(VERSION);
    }
  }
}
