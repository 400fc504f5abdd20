package jjq.spark;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Arrays;
import java.util.OptionalLong;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.connector.expressions.Expressions;
import org.apache.spark.sql.connector.expressions.NamedReference;
import org.apache.spark.sql.connector.expressions.filter.Predicate;
import org.apache.spark.sql.connector.metric.CustomMetric;
import org.apache.spark.sql.connector.read.Batch;
import org.apache.spark.sql.connector.read.InputPartition;
import org.apache.spark.sql.connector.read.PartitionReaderFactory;
import org.apache.spark.sql.connector.read.Statistics;
import org.apache.spark.sql.connector.read.SupportsReportStatistics;
import org.apache.spark.sql.connector.read.SupportsRuntimeV2Filtering;
import org.apache.spark.sql.connector.read.streaming.MicroBatchStream;
import org.apache.spark.sql.internal.SQLConf;
import org.apache.spark.sql.types.StructField;
import org.apache.spark.sql.types.StructType;

/** A batch or streaming read. Python's rows may have further columns after those of the schema, which Spark ignores. */
final class TopicScan implements SupportsReportStatistics, SupportsRuntimeV2Filtering, Batch {
  static final String COLUMNAR = "spark.jjq.columnarReads";
  private static final int MAX_RUNTIME_VALUES = 4096; // eleven years of days; each is compared with every file

  private final Moment moment;
  private final String name;
  private final ObjectNode arguments;
  private final StructType schema;
  private final boolean takesRuntimeFilters;
  // Several operators can share a scan, so a runtime filter applies only to the planning that follows it.
  private final ThreadLocal<Object> filteredArguments = new ThreadLocal<Object>();
  private Batch planned;
  private volatile JsonNode plan;
  private JsonNode size;
  private volatile boolean isStream;

  TopicScan(String name, ObjectNode arguments, StructType schema, boolean takesRuntimeFilters, Moment moment) {
    this.moment = moment;
    this.name = name;
    this.arguments = arguments;
    this.schema = schema;
    this.takesRuntimeFilters = takesRuntimeFilters;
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
    if (size == null && !isStream) { // the table's size says nothing about a later micro-batch
      size = arguments.has("format") ? fixedSize() : new Call("size", arguments).answer();
    }
    boolean isKnown = !isStream && size.hasNonNull("bytes");
    final OptionalLong bytes = isKnown ? OptionalLong.of(size.get("bytes").asLong()) : OptionalLong.empty();
    return new Statistics() {
      @Override public OptionalLong sizeInBytes() { return bytes; }
      @Override public OptionalLong numRows() { return OptionalLong.empty(); }
    };
  }

  private JsonNode fixedSize() {
    synchronized (moment) {
      return moment.keep(new Call("size", moment.addTo(arguments)).answer());
    }
  }

  @Override
  public CustomMetric[] supportedCustomMetrics() {
    return new Call("scan", arguments).scan(schema).supportedCustomMetrics();
  }

  @Override
  public MicroBatchStream toMicroBatchStream(String checkpoint) {
    isStream = true;
    Call call = new Call("stream", withSetting(arguments));
    JsonNode answer = null;
    MicroBatchStream python = null;
    CallLimit.START_SOURCE.enter();
    try {
      answer = call.answer();
      python = SourceProcess.start(call.scan(Call.schema(answer.get("schema"))), checkpoint);
    } finally {
      CallLimit.START_SOURCE.leave();
    }
    String name = answer.has("name") ? answer.get("name").asText() : this.name;
    StructType columns = answer.has("columns") ? Call.schema(answer.get("columns")) : null;
    TopicStream stream = new TopicStream(name, python, columns);
    // since Spark 4.2
    stream = new RealTimeStream(name, python, columns, arguments, schema, checkpoint);
    // end
    stream.isOrdered = answer.get("ordered").asBoolean();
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

  /** Dates and times usually follow the order of the log. For other columns, planning twice would rarely pay. */
  @Override
  public NamedReference[] filterAttributes() {
    NamedReference[] columns = new NamedReference[schema.length()];
    int count = 0;
    for (StructField field : schema.fields()) {
      if (takesRuntimeFilters && field.dataType().typeName().matches("date|timestamp|timestamp_ntz")) {
        columns[count++] = Expressions.column("`" + field.name().replace("`", "``") + "`");
      }
    }
    return (NamedReference[]) Arrays.copyOf((Object[]) columns, count);
  }

  @Override
  public void filter(Predicate[] predicates) {
    ObjectNode request = arguments.deepCopy();
    ArrayNode filters = request.has("filters") ? (ArrayNode) request.get("filters") : request.putArray("filters");
    for (Predicate predicate : predicates) {
      if (predicate.children().length <= 1 + MAX_RUNTIME_VALUES) {
        TopicScanBuilder.encode(new Predicate[] {predicate}, filters);
        filteredArguments.set(request);
      }
    }
  }

  @Override
  public InputPartition[] planInputPartitions() {
    ObjectNode request = (ObjectNode) filteredArguments.get();
    filteredArguments.remove();
    Batch batch = planned();
    if (request != null) { // the first plan's reader runs these tasks, which carry their filter
      Call call = scanCall(request);
      batch = call.scan(Call.schema(call.answer().get("schema"))).toBatch();
    }
    return batch.planInputPartitions();
  }

  @Override
  public PartitionReaderFactory createReaderFactory() {
    PartitionReaderFactory python = planned().createReaderFactory();
    return plan.has("columns") ? (PartitionReaderFactory) new ColumnarReads(python, schema) : python;
  }

  private Call scanCall(ObjectNode request) {
    int cores = SparkSession.active().sparkContext().defaultParallelism();
    synchronized (moment) {
      return new Call("scan", withSetting(moment.addTo(request)).put("cores", cores));
    }
  }

  private Batch planned() {
    synchronized (moment) {
      if (planned == null) {
        Call call = scanCall(arguments);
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
