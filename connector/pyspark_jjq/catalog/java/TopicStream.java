package jjq.spark;

import com.fasterxml.jackson.databind.JsonNode;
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
import org.apache.spark.sql.connector.read.streaming.ReadLimit;
import org.apache.spark.sql.connector.read.streaming.ReportsSourceMetrics;
import org.apache.spark.sql.connector.read.streaming.SupportsTriggerAvailableNow;
import org.apache.spark.sql.types.StructType;

/** A Python stream with a name, metrics and columnar reads. Offsets, and so checkpoints, are those of the Python stream. */
class TopicStream implements MicroBatchStream, AcceptsLatestSeenOffset, ReportsSourceMetrics {
  private final String name;
  private final MicroBatchStream python;
  private final StructType columns; // null if Python sends rows
  private volatile Offset latest; // the ends of the partitions at the last poll

  TopicStream(String name, MicroBatchStream python, StructType columns) {
    this.name = name;
    this.python = python;
    this.columns = columns;
  }

  static MicroBatchStream of(String name, MicroBatchStream python, StructType columns) {
    if (python instanceof SupportsTriggerAvailableNow) {
      return new Limited(name, python, columns);
    }
    return new TopicStream(name, python, columns);
  }

  @Override
  public PartitionReaderFactory createReaderFactory() {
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

  private static long offset(JsonNode topic, String partition) {
    return topic.at("/" + partition + "/0").asLong();
  }

  static JsonNode parse(Object offset) {
    try {
      return Call.JSON.readTree(((Offset) offset).json());
    } catch (IOException error) {
      throw new IllegalStateException(error);
    }
  }

  Offset keepAsLatest(Offset ends) {
    latest = ends;
    return ends;
  }

  @Override
  public void setLatestSeenOffset(Offset offset) {
    if (python instanceof AcceptsLatestSeenOffset) {
      ((AcceptsLatestSeenOffset) python).setLatestSeenOffset(offset);
    }
  }

  @Override public InputPartition[] planInputPartitions(Offset from, Offset to) { return python.planInputPartitions(from, to); }
  @Override public Offset initialOffset() { return python.initialOffset(); }
  @Override public Offset latestOffset() { return keepAsLatest(python.latestOffset()); }
  @Override public Offset deserializeOffset(String json) { return python.deserializeOffset(json); }
  @Override public void commit(Offset end) { python.commit(end); }
  @Override public void stop() { python.stop(); }
  @Override public String toString() { return "jjq[" + name + "]"; }

  /** From Spark 4.2, a Python stream can limit its micro-batches. */
  static class Limited extends TopicStream implements SupportsTriggerAvailableNow {
    private final SupportsTriggerAvailableNow limits;

    Limited(String name, MicroBatchStream python, StructType columns) {
      super(name, python, columns);
      limits = (SupportsTriggerAvailableNow) python;
    }

    @Override public void prepareForTriggerAvailableNow() { limits.prepareForTriggerAvailableNow(); }
    @Override public ReadLimit getDefaultReadLimit() { return limits.getDefaultReadLimit(); }
    @Override public Offset latestOffset(Offset start, ReadLimit limit) { return limits.latestOffset(start, limit); }
    @Override public Offset reportLatestOffset() { return keepAsLatest(limits.reportLatestOffset()); }
  }
}
