package jjq.spark.catalog;

import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.List;
import jjq.spark.internals.PlanNodes;
import org.apache.spark.sql.catalyst.expressions.Attribute;
import org.apache.spark.sql.catalyst.expressions.AttributeSet;
import org.apache.spark.sql.catalyst.expressions.EqualNullSafe;
import org.apache.spark.sql.catalyst.expressions.EqualTo;
import org.apache.spark.sql.catalyst.expressions.Expression;
import org.apache.spark.sql.catalyst.plans.logical.Join;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.catalyst.plans.logical.MergeRows;
import org.apache.spark.sql.catalyst.plans.logical.RowLevelWrite;
import org.apache.spark.sql.catalyst.plans.logical.V2WriteCommand;
import org.apache.spark.sql.catalyst.trees.TreeNode;

/** Describes how a DELETE, UPDATE or MERGE chooses its rows. */
final class RowSelection {
  private RowSelection() {}

  /**
   * Adds the text of a MERGE, and the columns of its source, which Spark has joined with the table.
   */
  @SuppressWarnings("cast")
  static void describeMerge(ObjectNode arguments, V2WriteCommand write) {
    scala.Option<String> sql = ((TreeNode<?>) write.query()).origin().sqlText();
    if (write instanceof RowLevelWrite) {
      describeMatch(
          arguments.putArray("matched_by"), ((RowLevelWrite) write).condition(), targetRead(write));
    }
    ArrayNode columns =
        arguments
            .put("sql", sql.isDefined() ? (String) sql.get() : null)
            .putArray("merged_columns");
    for (Object node : PlanNodes.nodes(write.query())) {
      if (node instanceof Join) {
        for (String name : ((LogicalPlan) node).schema().fieldNames()) {
          if (!name.startsWith("__row_")) {
            columns.add(name);
          }
        }
        return;
      }
    }
  }

  /**
   * Adds the table's columns that a MERGE's condition compares for equality with values of its
   * source.
   */
  private static void describeMatch(ArrayNode names, Expression condition, LogicalPlan target) {
    for (Object column : PlanNodes.list(target.output())) {
      for (Object term : PlanNodes.conjuncts(condition)) {
        if (comparesWithSource(term, (Attribute) column, target)) {
          names.add(((Attribute) column).name());
          break;
        }
      }
    }
  }

  private static boolean comparesWithSource(Object term, Attribute column, LogicalPlan target) {
    if (!(term instanceof EqualTo || term instanceof EqualNullSafe)) {
      return false;
    }
    AttributeSet usedColumns = ((Expression) term).references();
    return usedColumns.contains(column) && !usedColumns.subsetOf(target.outputSet());
  }

  /** Adds the table's columns that the conditions of a DELETE, UPDATE or MERGE test. */
  static void describeSelection(ArrayNode names, V2WriteCommand write) {
    List<Object> tested = PlanNodes.nodes(((RowLevelWrite) write).condition());
    for (Object node : PlanNodes.nodes(write.query())) {
      for (Object clause : PlanNodes.list(((LogicalPlan) node).expressions())) {
        if (clause instanceof MergeRows.Instruction) {
          tested.addAll(PlanNodes.nodes(((MergeRows.Instruction) clause).condition()));
        }
      }
    }
    for (Object column : PlanNodes.list(targetRead(write).output())) {
      for (Object used : tested) {
        if (used instanceof Attribute
            && ((Attribute) used).exprId().equals(((Attribute) column).exprId())) {
          names.add(((Attribute) column).name());
          break;
        }
      }
    }
  }

  private static LogicalPlan targetRead(V2WriteCommand write) {
    return PlanNodes.findRead(write.query(), (LogicalPlan) write.table());
  }
}
