package jjq.spark.table;

import jjq.spark.internals.PlanNodes;
import jjq.spark.internals.QueryCache;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.connector.catalog.Table;
import org.apache.spark.sql.execution.QueryExecution;
import org.apache.spark.sql.execution.datasources.v2.DataSourceV2Relation;

/** The cached DataFrames that read a topic. */
public final class CachedQueries {
  private CachedQueries() {}

  /** Spark itself refreshes only the name that a statement used, but a topic has several. */
  public static void refresh(final String topic) {
    QueryCache.refreshIf(
        new QueryCache.Condition() {
          @Override
          public boolean isStale(LogicalPlan cachedPlan) {
            return countReads(cachedPlan, topic) > 0;
          }
        });
  }

  /** Whether a query takes some of the topic's rows from a cache. */
  public static boolean areUsedBy(QueryExecution query, String topic) {
    return countReads(query.withCachedData(), topic) < countReads(query.normalized(), topic);
  }

  private static int countReads(LogicalPlan plan, String topic) {
    int count = 0;
    for (Object node : PlanNodes.nodes(plan)) {
      Table table =
          node instanceof DataSourceV2Relation ? ((DataSourceV2Relation) node).table() : null;
      if (table instanceof BaseTable && ((BaseTable) table).changesWith(topic)) {
        count++;
      }
    }
    return count;
  }
}
