package jjq.spark.table;

import jjq.spark.internals.PlanNodes;
import jjq.spark.internals.RunningStatement;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.connector.catalog.Table;
import org.apache.spark.sql.execution.QueryExecution;
import org.apache.spark.sql.execution.datasources.v2.DataSourceV2Relation;

/** Finds a table's reads in Spark's plans. */
public final class TableReads {
  private TableReads() {}

  /**
   * Whether this thread runs a query that scans the table, and not for a cache that other queries
   * would use too.
   */
  public static boolean isRunning(BaseTable table) {
    QueryExecution query = RunningStatement.execution();
    int scans = query == null ? 0 : countScans(query.analyzed(), table);
    return scans > 0 && countScans(query.withCachedData(), table) >= scans;
  }

  private static int countScans(LogicalPlan plan, BaseTable table) {
    int count = 0;
    for (Object node : PlanNodes.nodes(plan)) {
      Table read =
          node instanceof DataSourceV2Relation ? ((DataSourceV2Relation) node).table() : null;
      if (read != null && table.isSameTable(read)) {
        count++;
      }
    }
    return count;
  }

  /** Whether a read may be one of the topic with format("jjq"), with or without the adapter. */
  public static boolean isFormatRead(DataSourceV2Relation read, String topic) {
    return read.table().name().startsWith("jjq") && read.options().containsValue(topic);
  }
}
