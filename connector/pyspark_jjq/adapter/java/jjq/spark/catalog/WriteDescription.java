package jjq.spark.catalog;

import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import jjq.spark.internals.PlanNodes;
import jjq.spark.internals.RunningStatement;
import jjq.spark.table.CachedQueries;
import jjq.spark.table.TableReads;
import org.apache.spark.sql.catalyst.expressions.Alias;
import org.apache.spark.sql.catalyst.expressions.Cast;
import org.apache.spark.sql.catalyst.expressions.Expression;
import org.apache.spark.sql.catalyst.expressions.Literal;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.catalyst.plans.logical.RowLevelWrite;
import org.apache.spark.sql.catalyst.plans.logical.V2WriteCommand;
import org.apache.spark.sql.catalyst.trees.TreeNode;
import org.apache.spark.sql.execution.QueryExecution;
import org.apache.spark.sql.execution.datasources.v2.DataSourceV2Relation;

/**
 * Describes how the running statement produces the rows of its write, which the connector API does
 * not say.
 */
final class WriteDescription {
  private WriteDescription() {}

  static void addTo(ObjectNode arguments, TopicTable table) {
    String topic = table.topic();
    QueryExecution query = RunningStatement.execution();
    arguments.put("reads_cache", CachedQueries.areUsedBy(query, topic));
    for (Object node : PlanNodes.nodes(query.analyzed())) {
      if (node instanceof V2WriteCommand) {
        V2WriteCommand write = (V2WriteCommand) node;
        arguments
            .put("by_name", write.isByName())
            .put("narrows", narrows(write))
            .put("merges", PlanNodes.readsTarget(write));
        arguments.put("is_sql", ((TreeNode<?>) node).origin().sqlText().isDefined());
        describeFilled(arguments.putArray("filled_columns"), write);
        describeOwnReads(arguments.putArray("own_reads"), write, table);
        if (PlanNodes.readsTarget(write)
            && arguments.path("command").asText("MERGE").equals("MERGE")) {
          RowSelection.describeMerge(arguments.put("sql_name", table.name()), write);
        }
        if (write instanceof RowLevelWrite && PlanNodes.readsTarget(write)) {
          RowSelection.describeSelection(arguments.putArray("selected_by"), write);
        }
      }
    }
  }

  /** Adds the columns of each read of the written table, or null for a read with format("jjq"). */
  private static void describeOwnReads(ArrayNode reads, V2WriteCommand write, TopicTable target) {
    for (Object node : PlanNodes.nodes(write.query())) {
      if (node instanceof DataSourceV2Relation) {
        DataSourceV2Relation read = (DataSourceV2Relation) node;
        if (read.table() instanceof TopicTable) {
          if (target.hasTopicOf((TopicTable) read.table())) {
            reads.add(((LogicalPlan) node).schema().json());
          }
        } else if (TableReads.isFormatRead(read, target.topic())) {
          reads.addNull();
        }
      }
    }
  }

  /**
   * Adds the columns that Spark has filled with nulls, because the query lacks them. A query's own
   * NULL gets a cast.
   */
  private static void describeFilled(ArrayNode names, V2WriteCommand write) {
    for (Object column : PlanNodes.list(write.query().expressions())) {
      Object value =
          column instanceof Alias ? (Object) ((Expression) column).children().apply(0) : null;
      if (write.isByName() && value instanceof Literal && ((Literal) value).value() == null) {
        if (!((Literal) value).dataType().typeName().equals("void")) {
          names.add(((Alias) column).name());
        }
      }
    }
  }

  /** Whether Spark casts a value to a column's type that may not hold it. */
  @SuppressWarnings("cast")
  private static boolean narrows(V2WriteCommand write) {
    for (Object column : PlanNodes.list(write.query().expressions())) {
      for (Object node : PlanNodes.nodes(column)) {
        if (node instanceof Cast) {
          Cast cast = (Cast) node;
          if (cast.getTagValue(Cast.BY_TABLE_INSERTION()).isDefined()
              && !Cast.canUpCast(
                  ((Expression) cast.children().apply(0)).dataType(), cast.dataType())) {
            return true;
          }
        }
      }
    }
    return false;
  }
}
