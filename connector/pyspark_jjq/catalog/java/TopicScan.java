package jjq.spark;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.OptionalLong;
import org.apache.spark.sql.connector.metric.CustomMetric;
import org.apache.spark.sql.connector.read.Batch;
import org.apache.spark.sql.connector.read.InputPartition;
import org.apache.spark.sql.connector.read.PartitionReaderFactory;
import org.apache.spark.sql.connector.read.Statistics;
import org.apache.spark.sql.connector.read.SupportsReportStatistics;
import org.apache.spark.sql.connector.read.streaming.MicroBatchStream;
import org.apache.spark.sql.internal.SQLConf;
import org.apache.spark.sql.types.StructType;

/** A batch or streaming read. Python's rows may have further columns after those of the schema, which Spark ignores. */
final class TopicScan implements SupportsReportStatistics, Batch {
  static final String COLUMNAR = "spark.jjq.columnarReads";

  private final Moment moment = Moment.ofQuery();
  private final String name;
  private final ObjectNode arguments;
  private final StructType schema;
  private Batch planned;
  private volatile JsonNode plan;
  private JsonNode size;
  private volatile boolean isStream;

  TopicScan(String name, ObjectNode arguments, StructType schema) {
    this.name = name;
    this.arguments = arguments;
    this.schema = schema;
  }

  @Override
  public StructType readSchema() {
    return schema;
  }

  @Override
  public String description() {
    return plan == null ? name : name + " PushedFilters: [" + plan.get("filters").asText() + "]";
  }

  @Override
  public synchronized Statistics estimateStatistics() {
    if (size == null && !isStream) {
      size = new Call("size", arguments).answer();
    }
    // The table's size says nothing about a later micro-batch.
    final OptionalLong bytes = isStream ? OptionalLong.empty() : OptionalLong.of(size.get("bytes").asLong());
    return new Statistics() {
      @Override public OptionalLong sizeInBytes() { return bytes; }
      @Override public OptionalLong numRows() { return OptionalLong.empty(); }
    };
  }

  @Override
  public CustomMetric[] supportedCustomMetrics() {
    return new Call("scan", arguments).scan(schema).supportedCustomMetrics();
  }

  @Override
  public MicroBatchStream toMicroBatchStream(String checkpoint) {
    isStream = true;
    Call call = new Call("stream", withSetting(arguments));
    JsonNode answer = call.answer();
    MicroBatchStream python = call.scan(Call.schema(answer.get("schema"))).toMicroBatchStream(checkpoint);
    StructType columns = answer.has("columns") ? Call.schema(answer.get("columns")) : null;
    MicroBatchStream stream = TopicStream.of(name, python, columns);
    // since Spark 4.2
    stream = new RealTimeStream(name, python, columns, arguments, schema, checkpoint);
    // end
    return stream;
  }

  private static ObjectNode withSetting(ObjectNode request) {
    ObjectNode copy = request.deepCopy();
    return copy.put("columnar", SQLConf.get().getConfString(COLUMNAR, "true"));
  }

  @Override
  public Batch toBatch() {
    return this;
  }

  @Override
  public InputPartition[] planInputPartitions() {
    return planned().planInputPartitions();
  }

  @Override
  public PartitionReaderFactory createReaderFactory() {
    PartitionReaderFactory python = planned().createReaderFactory();
    return plan.has("columns") ? (PartitionReaderFactory) new ColumnarReads(python, schema) : python;
  }

  private Batch planned() {
    synchronized (moment) {
      if (planned == null) {
        Call call = new Call("scan", withSetting(moment.addTo(arguments)));
        plan = moment.keep(call.answer());
        planned = call.scan(Call.schema(plan.get("schema"))).toBatch();
      }
      return planned;
    }
  }

  /** Spark reuses the shuffle or broadcast of an equal scan. */
  @Override
  public boolean equals(Object other) {
    return other instanceof TopicScan
        && moment == ((TopicScan) other).moment
        && arguments.equals(((TopicScan) other).arguments);
  }

  @Override
  public int hashCode() {
    return schema.hashCode();
  }

  @Override
  public String toString() {
    return name;
  }
}
