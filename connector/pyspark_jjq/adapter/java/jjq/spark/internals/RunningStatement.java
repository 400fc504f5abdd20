package jjq.spark.internals;

import org.apache.spark.sql.catalyst.plans.logical.V2WriteCommand;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.execution.QueryExecution;
import org.apache.spark.sql.execution.SQLExecution;

/** The batch statement that this thread runs, which Spark does not tell a scan or a write. */
public final class RunningStatement {
  private RunningStatement() {}

  /** Returns null outside a statement. */
  public static QueryExecution execution() {
    String execution =
        SparkSession.active().sparkContext().getLocalProperty(SQLExecution.EXECUTION_ID_KEY());
    return execution == null ? null : SQLExecution.getQueryExecution(Long.parseLong(execution));
  }

  /** Whether this thread runs a write, and does not only explain one. */
  public static boolean isWriting() {
    QueryExecution query = execution();
    return query != null && query.analyzed() instanceof V2WriteCommand;
  }
}
