package jjq.spark.table;

import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.HashSet;
import java.util.Set;
import org.apache.spark.sql.connector.catalog.SupportsRead;
import org.apache.spark.sql.connector.catalog.SupportsWrite;
import org.apache.spark.sql.connector.catalog.Table;
import org.apache.spark.sql.connector.catalog.TableCapability;
import org.apache.spark.sql.types.StructField;
import org.apache.spark.sql.types.StructType;

/**
 * What the scan and the write need of a table, whether the catalog or format("jjq") has named it.
 */
public abstract class BaseTable implements SupportsRead, SupportsWrite {
  public final StructType schema;
  public volatile boolean hasStreamed; // each run of a query loads its target anew

  protected BaseTable(StructType schema) {
    this.schema = schema;
  }

  @Override
  @SuppressWarnings("deprecation") // required by Spark 4.0
  public StructType schema() {
    return schema;
  }

  @Override
  public Set<TableCapability> capabilities() {
    Set<TableCapability> capabilities = new HashSet<TableCapability>();
    capabilities.add(TableCapability.BATCH_READ);
    capabilities.add(TableCapability.BATCH_WRITE);
    capabilities.add(TableCapability.MICRO_BATCH_READ);
    capabilities.add(TableCapability.STREAMING_WRITE);
    capabilities.add(TableCapability.TRUNCATE);
    return capabilities;
  }

  /** The name under which Spark shows a read or write of these topics. */
  public static String displayName(String topics) {
    return topics == null ? "jjq" : "jjq[" + topics + "]";
  }

  /** Whether a table in a query's plan is this one. */
  public boolean isSameTable(Table other) {
    return other == this;
  }

  /** Whether Spark must refresh its caches of this table after a write to a topic. */
  public boolean changesWith(String topic) {
    return false;
  }

  /** The topic's name, a format's selection of topics, or null if it has none. */
  public abstract String topic();

  /** A column or a metadata column. */
  public abstract StructField field(String name);

  /**
   * Adds what the running statement reads to the arguments of its batch write, and returns the
   * columns to write.
   */
  public abstract StructType beginWrite(
      ObjectNode arguments, StructType given, Moment moment, String topic);

  /** Called after the commit of a batch write. */
  public abstract void committed();

  @Override
  public String toString() {
    return name();
  }
}
