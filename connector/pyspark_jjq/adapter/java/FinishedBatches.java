package jjq.spark;

import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Map;
import org.apache.spark.sql.connector.read.streaming.Offset;
import scala.jdk.javaapi.CollectionConverters;

/** Describes each micro-batch that a foreachBatch function has finished, because it may have written nothing. */
final class FinishedBatches {
  private ArrayNode reported;

  /** Returns the request for a micro-batch that has finished since the last call, or null. */
  ObjectNode nextReport() {
    Object query = RunningQuery.current();
    if (query == null || !RunningQuery.property(query, "sink").getClass().getSimpleName().equals("ForeachBatchSink")) {
      return null;
    }
    Map<?, ?> committed = CollectionConverters.asJava((scala.collection.Map<?, ?>) RunningQuery.property(query, "committedOffsets"));
    ObjectNode request = Link.request("stream_finished");
    ArrayNode offsets = request.putArray("source_offsets");
    for (Object source : RunningQuery.sources()) {
      Offset end = (Offset) committed.get(source);
      offsets.add(end == null ? "-" : end.json()); // as in the offset log
    }
    if (committed.isEmpty() || offsets.equals(reported)) {
      return null;
    }
    reported = offsets;
    return request.put("query_id", RunningQuery.id()).put("checkpoint", RunningQuery.checkpoint(query));
  }
}
