package jjq.spark.read;

import jjq.spark.internals.CallStack;
import jjq.spark.internals.PlanNodes;
import jjq.spark.internals.RunningStatement;
import jjq.spark.table.BaseTable;
import org.apache.spark.sql.catalyst.expressions.PythonUDF;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.catalyst.plans.logical.Sort;
import org.apache.spark.sql.catalyst.plans.logical.V2WriteCommand;
import org.apache.spark.sql.execution.datasources.v2.DataSourceV2Relation;

/** Whether the running query can tell how a scan divides its rows among tasks. */
final class TaskVisibility {
  private static final String BY_TASK =
      "Sample|Repartition|MapIn.*|MapPartitions.*|ScriptTransformation";
  private static final String REGROUPING = "Aggregate|GlobalLimit|Sort";

  private TaskVisibility() {}

  /** Whether the result of the running query may depend on which task reads a row. */
  static boolean dependsOnTasks() {
    for (Object node : PlanNodes.nodes(RunningStatement.execution().analyzed())) {
      if (!((LogicalPlan) node).deterministic()
          || ((LogicalPlan) node).nodeName().matches(BY_TASK)
          || (node instanceof Sort && !((Sort) node).global())) {
        return true;
      }
    }
    return false;
  }

  /**
   * Whether a scan's tasks may be those of the result. Spark reuses them for the RDD or checkpoint
   * of that DataFrame.
   */
  static boolean resultKeepsTasks() {
    return keepsTasks(RunningStatement.execution().analyzed());
  }

  private static boolean keepsTasks(LogicalPlan plan) {
    if (plan.nodeName().matches(REGROUPING)) {
      return false;
    }
    for (Object child : PlanNodes.list(plan.children())) {
      if (keepsTasks((LogicalPlan) child)) {
        return true;
      }
    }
    return plan.children().isEmpty();
  }

  /**
   * Whether the running query's tasks reach a Python UDF, a checkpoint, or a topic, where they
   * choose the partitions.
   */
  static boolean exposesTasks() {
    for (Object node : PlanNodes.nodes(RunningStatement.execution().analyzed())) {
      Object target =
          node instanceof V2WriteCommand ? (Object) ((V2WriteCommand) node).table() : null;
      if (target instanceof DataSourceV2Relation
          && ((DataSourceV2Relation) target).table() instanceof BaseTable) {
        return true;
      }
      for (Object expression : PlanNodes.list(((LogicalPlan) node).expressions())) {
        for (Object part : PlanNodes.nodes(expression)) {
          if (part instanceof PythonUDF) {
            return true;
          }
        }
      }
    }
    return CallStack.isCheckpointing();
  }
}
