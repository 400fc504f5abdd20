package jjq.spark.internals;

import java.lang.reflect.Method;
import org.apache.spark.sql.internal.SQLConf;

/** Changes a setting for the running analysis only. */
public final class AnalysisSettings {
  private static final String GROUP_FILTER =
      "spark.sql.optimizer.runtime.rowLevelOperationGroupFilter.enabled";

  private AnalysisSettings() {}

  /**
   * Spark's analyzer copies a MERGE's source into a runtime filter, and then refuses a source such
   * as uuid(). Our scan takes no such filter. Only the running analysis gets the changed setting,
   * because other catalogs need it.
   */
  @SuppressWarnings("unchecked")
  public static void disableGroupFilter() {
    try {
      Class<?> settings = Class.forName(SQLConf.class.getName() + "$");
      Method existing = settings.getDeclaredMethod("existingConf");
      existing.setAccessible(true);
      ThreadLocal<Object> ofAnalysis =
          (ThreadLocal<Object>) existing.invoke(settings.getField("MODULE$").get(null));
      if (ofAnalysis.get() != null) { // the analyzer has set it, and resets it when it ends
        SQLConf copy = (SQLConf) (Object) SQLConf.get().clone();
        copy.setConfString(GROUP_FILTER, "false");
        ofAnalysis.set(copy);
      }
    } catch (ReflectiveOperationException error) {
      // Only a nondeterministic source is affected, and Spark reports that.
    }
  }
}
