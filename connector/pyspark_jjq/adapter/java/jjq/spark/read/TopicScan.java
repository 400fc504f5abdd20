package jjq.spark.read;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Arrays;
import java.util.OptionalLong;
import jjq.spark.host.Call;
import jjq.spark.realtime.RealTimeStream; // since Spark 4.2
import jjq.spark.stream.TopicStream;
import jjq.spark.table.BaseTable;
import jjq.spark.table.Filters;
import jjq.spark.table.FirstUse;
import jjq.spark.table.Moment;
import jjq.spark.table.TableReads;
import jjq.spark.task.TaskReads;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.connector.expressions.Expressions;
import org.apache.spark.sql.connector.expressions.NamedReference;
import org.apache.spark.sql.connector.expressions.filter.Predicate;
import org.apache.spark.sql.connector.read.Batch;
import org.apache.spark.sql.connector.read.InputPartition;
import org.apache.spark.sql.connector.read.PartitionReaderFactory;
import org.apache.spark.sql.connector.read.Scan;
import org.apache.spark.sql.connector.read.Statistics;
import org.apache.spark.sql.connector.read.SupportsReportStatistics;
import org.apache.spark.sql.connector.read.SupportsRuntimeV2Filtering;
import org.apache.spark.sql.connector.read.streaming.MicroBatchStream;
import org.apache.spark.sql.internal.SQLConf;
import org.apache.spark.sql.types.StructField;
import org.apache.spark.sql.types.StructType;

/**
 * A batch or streaming read. Python's rows may have further columns than the schema, which Spark
 * does not get.
 */
public final class TopicScan
    implements SupportsReportStatistics, SupportsRuntimeV2Filtering, Batch {
  static final String COLUMNAR = "spark.jjq.columnarReads";
  private static final int MAX_RUNTIME_VALUES =
      4096; // eleven years of days; each is compared with every file

  private final Moment moment;
  private final BaseTable table;
  private final String name;
  private final ObjectNode arguments;
  private final StructType schema;
  private final boolean isTarget; // of a MERGE, UPDATE or DELETE
  private final String columnar = SQLConf.get().getConfString(COLUMNAR, "true");
  // Several operators can share a scan, so a runtime filter applies only to the planning that
  // follows it.
  private final ThreadLocal<Object> filteredArguments = new ThreadLocal<Object>();
  private Call planned;
  private boolean exactTasks; // of that plan
  private boolean numberedTasks; // like exactTasks, but keys are still looked up
  private volatile JsonNode plan;
  private JsonNode size;
  private volatile TopicStream stream;
  private volatile String mergeNote;

  TopicScan(
      BaseTable table, ObjectNode arguments, StructType schema, boolean isTarget, Moment moment) {
    this.moment = moment;
    this.table = table;
    this.name = table.name();
    this.arguments = arguments;
    this.schema = schema;
    this.isTarget = isTarget;
  }

  @Override
  public StructType readSchema() {
    return schema;
  }

  @Override
  public String description() {
    if (stream != null) {
      return name + stream.describeColumns();
    }
    String text = hasMergeNote() ? name + " MergeRead: " + mergeNote : name;
    return plan == null ? text : text + " PushedFilters: [" + plan.get("filters").asText() + "]";
  }

  /** Makes the plan say how a MERGE reads this scan. Spark still reuses equal scans. */
  public void setMergeNote(String note) {
    mergeNote = note;
  }

  public boolean hasMergeNote() {
    return mergeNote != null;
  }

  public ObjectNode request() {
    return withSetting(arguments)
        .put("cores", SparkSession.active().sparkContext().defaultParallelism());
  }

  /** Adds the statement's read points, to which its write has already added this table's. */
  public ObjectNode withMoment(ObjectNode request) {
    synchronized (moment) {
      return moment.addTo(request);
    }
  }

  @Override
  public synchronized Statistics estimateStatistics() {
    if (size == null && stream == null) { // the table's size says nothing about a later micro-batch
      size =
          (moment instanceof FirstUse
                  ? moment.ask("size", arguments, TableReads.isRunning(table))
                  : new Call("size", arguments))
              .answer();
    }
    boolean isKnown = stream == null && size.hasNonNull("bytes");
    final OptionalLong bytes =
        isKnown ? OptionalLong.of(size.get("bytes").asLong()) : OptionalLong.empty();
    return new Statistics() {
      @Override
      public OptionalLong sizeInBytes() {
        return bytes;
      }

      @Override
      public OptionalLong numRows() {
        return OptionalLong.empty();
      }
    };
  }

  /**
   * By default, Spark plans the tasks to find this out. Before an action, that would be too early.
   */
  @Override
  public Scan.ColumnarSupportMode columnarSupportMode() {
    if (stream != null || (plan == null && TableReads.isRunning(table))) {
      return Scan.ColumnarSupportMode.PARTITION_DEFINED;
    }
    if (plan == null) {
      plan = scanCall(arguments, false).answer();
    }
    return plan.get("columnar").asBoolean()
        ? Scan.ColumnarSupportMode.SUPPORTED
        : Scan.ColumnarSupportMode.UNSUPPORTED;
  }

  @Override
  public MicroBatchStream toMicroBatchStream(String checkpoint) {
    TopicStream created = new TopicStream(name, withSetting(arguments));
    // since Spark 4.2
    created = new RealTimeStream(name, withSetting(arguments), checkpoint);
    // end
    created.open();
    stream = created;
    return created;
  }

  private ObjectNode withSetting(ObjectNode request) {
    ObjectNode copy = request.deepCopy();
    return copy.put("columnar", columnar);
  }

  @Override
  public Batch toBatch() {
    return this;
  }

  /**
   * Dates and times usually follow the order of the log. For other columns, planning twice would
   * rarely pay.
   */
  @Override
  public NamedReference[] filterAttributes() {
    NamedReference[] columns = new NamedReference[schema.length()];
    int count = 0;
    for (StructField field : schema.fields()) {
      if (!isTarget && field.dataType().typeName().matches("date|timestamp|timestamp_ntz")) {
        columns[count++] = Expressions.column("`" + field.name().replace("`", "``") + "`");
      }
    }
    return (NamedReference[]) Arrays.copyOf((Object[]) columns, count);
  }

  @Override
  public void filter(Predicate[] predicates) {
    ObjectNode request = arguments.deepCopy();
    ArrayNode filters =
        request.has("filters") ? (ArrayNode) request.get("filters") : request.putArray("filters");
    for (Predicate predicate : predicates) {
      if (predicate.children().length <= 1 + MAX_RUNTIME_VALUES) {
        Filters.encode(new Predicate[] {predicate}, filters);
        filteredArguments.set(request);
      }
    }
  }

  @Override
  public InputPartition[] planInputPartitions() {
    ObjectNode request = (ObjectNode) filteredArguments.get();
    filteredArguments.remove();
    Call call = planned();
    if (request != null) { // the first plan's reader runs these tasks, which carry their filter
      call = scanCall(request, true);
    }
    String largeTable = call.plannedTasks().result.textValue();
    if (!isTarget && largeTable != null) {
      RepeatedScans.count(largeTable);
    }
    return TaskReads.tasks(call.plannedTasks());
  }

  @Override
  public PartitionReaderFactory createReaderFactory() {
    Call call = planned();
    return new TaskReads(call.interpreter, call.attachment(), call.answer(), schema);
  }

  private Call scanCall(ObjectNode request, boolean isAction) {
    int cores = SparkSession.active().sparkContext().defaultParallelism();
    ObjectNode scan = withSetting(request).put("cores", cores).put("exactTasks", exactTasks);
    return moment.ask("scan", scan.put("numberedTasks", numberedTasks), isAction);
  }

  private Call planned() {
    synchronized (moment) {
      if (planned == null) {
        exactTasks =
            !isTarget
                && (!TableReads.isRunning(table)
                    || TaskVisibility.dependsOnTasks()
                    || (moment instanceof FirstUse && TaskVisibility.exposesTasks()));
        numberedTasks =
            !exactTasks && moment instanceof FirstUse && TaskVisibility.resultKeepsTasks();
        planned = scanCall(arguments, true);
        plan = planned.answer();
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
