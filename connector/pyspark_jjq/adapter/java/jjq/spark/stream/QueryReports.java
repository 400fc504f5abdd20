package jjq.spark.stream;

import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Map;
import jjq.spark.host.Link;
import jjq.spark.internals.RunningQuery;
import jjq.spark.table.BaseTable;
import org.apache.spark.sql.connector.read.streaming.Offset;

/**
 * Builds the requests with which a source keeps its query's status true. Each method returns null
 * if there is no news.
 */
final class QueryReports {
  private ArrayNode reportedOffsets;
  private boolean hasReportedStart;

  /**
   * Describes a micro-batch that a foreachBatch function has finished, because it may have written
   * nothing.
   */
  ObjectNode finishedBatch() {
    Object query = RunningQuery.current();
    if (query == null || !RunningQuery.hasForeachBatchSink(query)) {
      return null;
    }
    ObjectNode request = describe("stream_finished", query);
    ArrayNode offsets = (ArrayNode) request.get("source_offsets");
    if (RunningQuery.committedOffsets(query).isEmpty() || offsets.equals(reportedOffsets)) {
      return null;
    }
    reportedOffsets = offsets;
    return request;
  }

  /**
   * Says once that the query runs. Spark repeats a failed micro-batch before it polls, so ask after
   * a poll.
   */
  ObjectNode start() {
    Object query = hasReportedStart ? null : RunningQuery.current();
    hasReportedStart = true;
    return query == null ? null : describe("stream_running", query);
  }

  /**
   * Describes the end of the query. Spark stops the sources of a failed query while that still
   * counts as active.
   */
  ObjectNode end() {
    Object query = RunningQuery.current();
    if (query == null || !RunningQuery.isActive(query)) {
      return null; // the user has stopped it, which can also raise an error
    }
    if (RunningQuery.hasFailed(query)) {
      return describe("stream_failed", query);
    }
    return start(); // with the trigger `once`, a run may repeat its micro-batch and never poll
  }

  private static ObjectNode describe(String operation, Object query) {
    ObjectNode request = Link.request(operation);
    ArrayNode offsets = request.putArray("source_offsets");
    Map<?, ?> committed = RunningQuery.committedOffsets(query);
    for (Object source : RunningQuery.sources()) {
      Offset end = (Offset) committed.get(source);
      offsets.add(end == null ? "-" : end.json()); // as in the offset log
    }
    Object sink = RunningQuery.sink(query);
    boolean mayCommit = sink instanceof BaseTable || RunningQuery.hasForeachBatchSink(query);
    if (mayCommit && !RunningQuery.isRealTime()) {
      request.put("job", RunningQuery.jobName(query));
      request.put("target", sink instanceof BaseTable ? ((BaseTable) sink).topic() : null);
    }
    return request
        .put("query_id", RunningQuery.id())
        .put("checkpoint", RunningQuery.checkpoint(query));
  }
}
