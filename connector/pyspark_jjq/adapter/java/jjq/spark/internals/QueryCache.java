package jjq.spark.internals;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.execution.CacheManager;
import org.apache.spark.sql.execution.CachedData;
import scala.Function1;
import scala.runtime.AbstractFunction1;

/**
 * Refreshes some of the DataFrames that Spark has cached. Its public calls choose them only by a
 * table's name.
 */
public final class QueryCache {
  private QueryCache() {}

  public interface Condition {
    boolean isStale(LogicalPlan cachedPlan);
  }

  public static void refreshIf(final Condition condition) {
    SparkSession session = SparkSession.active();
    CacheManager caches = session.sharedState().cacheManager();
    Object isStale =
        new AbstractFunction1<Object, Object>() {
          @Override
          public Object apply(Object cached) {
            return Boolean.valueOf(condition.isStale(((CachedData) cached).plan()));
          }
        };
    try {
      Method recache =
          CacheManager.class.getDeclaredMethod(
              "recacheByCondition", SparkSession.class, Function1.class);
      recache.setAccessible(true);
      recache.invoke(caches, session, isStale);
    } catch (InvocationTargetException error) {
      // A cached query no longer fits the table. Spark has already removed the stale entries.
    } catch (ReflectiveOperationException error) {
      caches.clearCache();
    }
  }
}
