package jjq.spark.format;

import com.fasterxml.jackson.databind.node.ArrayNode;
import jjq.spark.catalog.TopicTable;
import jjq.spark.internals.PlanNodes;
import jjq.spark.internals.RunningStatement;
import jjq.spark.table.TableReads;
import org.apache.spark.sql.execution.datasources.v2.DataSourceV2Relation;

/** Describes what an overwrite with format("jjq") has read. */
final class FormatReads {
  private FormatReads() {}

  /**
   * Adds the moment of each read of format("jjq") in the running write, and null for any other read
   * of the topic.
   */
  static void describe(ArrayNode reads, String topic) {
    for (Object node : PlanNodes.nodes(RunningStatement.execution().analyzed())) {
      if (node instanceof DataSourceV2Relation) {
        DataSourceV2Relation read = (DataSourceV2Relation) node;
        if (read.table() instanceof FormatTable && ((FormatTable) read.table()).isAdapted()) {
          reads.add(((FormatTable) read.table()).moment(read.options()).endsForWrite());
        } else if (read.table() instanceof TopicTable
            ? ((TopicTable) read.table()).topic().equals(topic)
            : TableReads.isFormatRead(read, topic)) {
          reads.addNull();
        }
      }
    }
  }
}
