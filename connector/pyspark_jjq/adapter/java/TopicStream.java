package jjq.spark;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.util.HashMap;
import java.util.Iterator;
import java.util.LongSummaryStatistics;
import java.util.Map;
import java.util.Optional;
import org.apache.spark.sql.connector.read.InputPartition;
import org.apache.spark.sql.connector.read.PartitionReaderFactory;
import org.apache.spark.sql.connector.read.streaming.AcceptsLatestSeenOffset;
import org.apache.spark.sql.connector.read.streaming.MicroBatchStream;
import org.apache.spark.sql.connector.read.streaming.Offset;
import org.apache.spark.sql.connector.read.streaming.ReadAllAvailable;
import org.apache.spark.sql.connector.read.streaming.ReadLimit;
import org.apache.spark.sql.connector.read.streaming.ReportsSourceMetrics;
import org.apache.spark.sql.connector.read.streaming.SupportsTriggerAvailableNow;
import org.apache.spark.sql.types.StructType;
import org.slf4j.LoggerFactory;

/**
 * A Python stream with a name, metrics, columnar reads and, on every Spark, limits. Offsets, and so checkpoints, are those
 * of the Python stream.
 */
class TopicStream implements MicroBatchStream, AcceptsLatestSeenOffset, ReportsSourceMetrics, SupportsTriggerAvailableNow {
  private final String name;
  private final MicroBatchStream python;
  private final StructType columns; // null if Python sends rows
  private volatile Offset latest; // the ends of the partitions at the last poll
  private final SupportsTriggerAvailableNow limits; // null before Spark 4.2
  private boolean isReadPlanned;
  private boolean isPolled;
  private boolean hasTarget; // where an availableNow query ends
  boolean isOrdered; // by eventTimeOrder
  OrderedStreams group; // set at the first poll

  TopicStream(String name, MicroBatchStream python, StructType columns) {
    this.name = name;
    this.python = python;
    this.columns = columns;
    limits = python instanceof SupportsTriggerAvailableNow ? (SupportsTriggerAvailableNow) python : null;
  }

  @Override
  public PartitionReaderFactory createReaderFactory() {
    if (!isReadPlanned) { // Spark keeps the plan for the later micro-batches
      CallLimit.PLAN_READ.enter();
      try {
        python.createReaderFactory();
      } finally {
        CallLimit.PLAN_READ.leave();
      }
      isReadPlanned = true;
    }
    PartitionReaderFactory rows = python.createReaderFactory();
    return columns == null ? rows : (PartitionReaderFactory) new ColumnarReads(rows, columns);
  }

  /** The metrics of Spark's Kafka source, over the table's partitions. */
  @Override
  public Map<String, String> metrics(Optional<Offset> consumed) {
    Map<String, String> metrics = new HashMap<String, String>();
    if (latest == null || !consumed.isPresent()) {
      return metrics;
    }
    LongSummaryStatistics lag = new LongSummaryStatistics();
    for (JsonNode ends : parse(latest).get("topics")) {
      for (JsonNode read : parse(consumed.get()).get("topics")) {
        for (Iterator<String> keys = ends.fieldNames(); keys.hasNext(); ) {
          String partition = String.valueOf(keys.next());
          if (ends.get(partition).isArray() && ends.get("id").equals(read.get("id"))) {
            lag.accept(Math.max(0L, offset(ends, partition) - offset(read, partition)));
          }
        }
      }
    }
    if (lag.getCount() > 0) {
      metrics.put("minOffsetsBehindLatest", Long.toString(lag.getMin()));
      metrics.put("maxOffsetsBehindLatest", Long.toString(lag.getMax()));
      metrics.put("avgOffsetsBehindLatest", Double.toString(lag.getAverage()));
    }
    return metrics;
  }

  static long offset(JsonNode topic, String partition) {
    return topic.at("/" + partition + "/0").asLong();
  }

  static JsonNode parse(Object offset) {
    try {
      return Call.JSON.readTree(((Offset) offset).json());
    } catch (IOException error) {
      throw new IllegalStateException(error);
    }
  }

  @Override
  public void prepareForTriggerAvailableNow() {
    hasTarget = true;
    if (limits == null) {
      ask(request("available_now"), null);
    } else {
      limits.prepareForTriggerAvailableNow();
    }
  }

  /** Python applies its own limits, unless a trigger replaces this one with ReadAllAvailable. */
  @Override
  public ReadLimit getDefaultReadLimit() {
    return limits == null ? ReadLimit.maxRows(Long.MAX_VALUE) : limits.getDefaultReadLimit();
  }

  @Override
  public Offset reportLatestOffset() {
    Offset ends = limits == null ? ask(request("latest"), null) : limits.reportLatestOffset();
    latest = ends != null && parse(ends).has("topics") ? ends : null;
    return latest;
  }

  @Override
  public Offset latestOffset(Offset start, ReadLimit limit) {
    if (!isPolled) {
      isPolled = true;
      prepareFirstPoll();
    }
    boolean isAlone = !isOrdered || limit instanceof ReadAllAvailable;
    return isAlone ? ownEnd(start, limit) : OrderedStreams.of(this).end(this, start, limit);
  }

  private void prepareFirstPoll() {
    if (RunningQuery.isAvailableNow() && !hasTarget) {
      prepareForTriggerAvailableNow(); // an ending option still applies
      LoggerFactory.getLogger("jjq.spark").warn("another source of this query does not support availableNow, so Spark"
          + " reads " + this + " in one micro-batch without limits, and runs no closing batch for windows; if that source"
          + " is format(\"jjq\"), call pyspark_jjq.register(spark) before its load()");
    }
    if (Watermarks.exist()) {
      tell(request("watermark"));
    }
  }

  /** The end of the next micro-batch, without regard to other streams. */
  Offset ownEnd(Offset start, ReadLimit limit) {
    if (limits != null) {
      return limits.latestOffset(start, limit);
    }
    return ask(request("end").put("limited", !(limit instanceof ReadAllAvailable)), start);
  }

  /** Includes the records that minOffsetsPerTrigger has just held back. */
  Offset endNow(Offset start) {
    return ask(request("end_now"), start);
  }

  Offset endBefore(Offset start, long eventTime) {
    return ask(request("end_before").put("time", eventTime), start);
  }

  private static ObjectNode request(String kind) {
    return Call.JSON.createObjectNode().put("request", kind);
  }

  /** Sends a request to read/stream.py through commit, the only call that carries arbitrary JSON on every Spark. */
  private void tell(ObjectNode request) {
    python.commit(deserializeOffset(request.toString()));
  }

  private Offset ask(ObjectNode request, Offset start) {
    if (start != null) {
      request.set("start", parse(start));
    }
    tell(request);
    return limits == null ? python.latestOffset() : limits.latestOffset(start, ReadLimit.allAvailable());
  }

  @Override
  public void setLatestSeenOffset(Offset offset) {
    if (python instanceof AcceptsLatestSeenOffset) {
      ((AcceptsLatestSeenOffset) python).setLatestSeenOffset(offset);
    }
  }

  @Override public InputPartition[] planInputPartitions(Offset from, Offset to) { return python.planInputPartitions(from, to); }
  @Override public Offset initialOffset() { return python.initialOffset(); }
  @Override public Offset latestOffset() { throw new UnsupportedOperationException("a poll needs its start"); }
  @Override public Offset deserializeOffset(String json) { return python.deserializeOffset(json); }
  @Override public void commit(Offset end) { python.commit(end); }
  @Override public void stop() { python.stop(); }
  @Override public String toString() { return "jjq[" + name + "]"; }
}
