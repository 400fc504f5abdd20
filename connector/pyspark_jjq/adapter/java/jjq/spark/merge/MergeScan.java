package jjq.spark.merge;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.util.Iterator;
import java.util.List;
import java.util.OptionalLong;
import jjq.spark.host.Call;
import jjq.spark.host.Errors;
import jjq.spark.host.Interpreter;
import jjq.spark.host.Link;
import jjq.spark.read.TopicScan;
import jjq.spark.task.ArrowRows;
import jjq.spark.task.TaskReads;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.connector.read.Batch;
import org.apache.spark.sql.connector.read.InputPartition;
import org.apache.spark.sql.connector.read.PartitionReaderFactory;
import org.apache.spark.sql.connector.read.Statistics;
import org.apache.spark.sql.connector.read.SupportsReportStatistics;
import org.apache.spark.sql.types.StructType;

/**
 * The rows of a MERGE's target that may have the source's keys; see merges.py.
 *
 * <p>The driver's child either looks the rows up, or plans tasks that filter the table. Both the
 * rows and the filter can have megabytes, so they are broadcast.
 */
final class MergeScan implements SupportsReportStatistics, Batch {
  private final TopicScan fullScan;
  private final JsonNode answer;
  private final String description;
  private final InputPartition[] tasks;
  private final TaskReads reads;

  MergeScan(MergeJoin join, List<Object> keyBlocks, StatementResources resources) {
    fullScan = join.scan;
    Interpreter interpreter = Interpreter.ofSession();
    Link.Reply reply = plan(interpreter, join, keyBlocks);
    answer = reply.result;
    description =
        fullScan
            + " MergeRead: "
            + join.describe(answer.get("method").asText())
            + " ("
            + answer.get("keys")
            + " keys)";
    tasks = new InputPartition[reply.attachments.length - 1];
    for (int i = 0; i < tasks.length; i++) {
      byte[] attachment = reply.attachments[1 + i];
      tasks[i] =
          isLookup()
              ? new TaskReads.Task(resources.broadcast(attachment))
              : new TaskReads.Task(attachment);
    }
    reads =
        new TaskReads(
            interpreter,
            isLookup() ? null : resources.broadcast(reply.attachments[0]),
            answer,
            readSchema());
  }

  private static Link.Reply plan(Interpreter interpreter, MergeJoin join, List<Object> keyBlocks) {
    ArrowRows keys = new ArrowRows(join.keySchema());
    try {
      for (Iterator<?> rows = new RowBlocks.Reader(keyBlocks.iterator(), join.keySchema().length());
          rows.hasNext(); ) {
        keys.add((InternalRow) rows.next());
      }
      return Call.send(
          interpreter,
          join.scan.withMoment(join.request()).put("operation", "merge_scan"),
          new Object[] {keys.encode()});
    } catch (IOException error) {
      throw Errors.onDriver(error);
    } finally {
      keys.close();
    }
  }

  boolean isLookup() {
    return answer.get("method").asText().equals("lookup");
  }

  long lookedUpBytes() {
    return answer.get("bytes").asLong();
  }

  @Override
  public Statistics estimateStatistics() {
    if (!isLookup()) {
      return fullScan.estimateStatistics();
    }
    return new Statistics() {
      @Override
      public OptionalLong sizeInBytes() {
        return OptionalLong.of(lookedUpBytes());
      }

      @Override
      public OptionalLong numRows() {
        return OptionalLong.empty();
      }
    };
  }

  @Override
  public StructType readSchema() {
    return fullScan.readSchema();
  }

  @Override
  public String description() {
    return description;
  }

  @Override
  public String toString() {
    return description;
  }

  @Override
  public Batch toBatch() {
    return this;
  }

  @Override
  public InputPartition[] planInputPartitions() {
    return tasks;
  }

  @Override
  public PartitionReaderFactory createReaderFactory() {
    return reads;
  }
}
