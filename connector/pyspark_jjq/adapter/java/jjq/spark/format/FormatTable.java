package jjq.spark.format;

import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.HashMap;
import java.util.Map;
import java.util.WeakHashMap;
import jjq.spark.host.Call;
import jjq.spark.host.Host;
import jjq.spark.internals.RunningQuery;
import jjq.spark.read.TopicScanBuilder;
import jjq.spark.table.BaseTable;
import jjq.spark.table.FirstUse;
import jjq.spark.table.Moment;
import jjq.spark.table.TableReads;
import jjq.spark.write.Session;
import jjq.spark.write.TopicWrite;
import org.apache.spark.sql.connector.catalog.SupportsRead;
import org.apache.spark.sql.connector.catalog.SupportsWrite;
import org.apache.spark.sql.connector.catalog.Table;
import org.apache.spark.sql.connector.expressions.Transform;
import org.apache.spark.sql.connector.read.ScanBuilder;
import org.apache.spark.sql.connector.write.LogicalWriteInfo;
import org.apache.spark.sql.connector.write.WriteBuilder;
import org.apache.spark.sql.internal.SQLConf;
import org.apache.spark.sql.types.StructField;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.util.CaseInsensitiveStringMap;

/**
 * A table of format("jjq"). It has only columns, because the options of each read or write name the
 * topics.
 */
final class FormatTable extends BaseTable {
  private static final String SETTING = "spark.jjq.formatAdapter";
  private static final String SAVED_OPTIONS = "jjq.options"; // see session_tables.py
  private static final String[] NOT_COUNTED = {"where", "readChangeFeed", "liveRead"};
  private static final long NO_BATCH = -1;

  private final Transform[] partitioning; // a batch write's partitionBy
  private final boolean isInferred;
  private final Format format;
  private final String topics;
  private final FirstUses firstUses = new FirstUses(NO_BATCH);
  private final Map<Object, Object> microBatchUses =
      new WeakHashMap<Object, Object>(); // by the streaming query that joins the table
  private Boolean isAdapted; // at the first use

  FormatTable(
      StructType schema,
      Transform[] partitioning,
      boolean isInferred,
      Format format,
      String topics) {
    super(schema);
    this.partitioning = partitioning;
    this.isInferred = isInferred;
    this.format = format;
    this.topics = topics;
  }

  /**
   * Spark activates a query's session when it plans the query, but not always when it creates the
   * table.
   */
  synchronized boolean isAdapted() {
    if (isAdapted == null) {
      String given = setting();
      if (!given.matches("(?i)true|false")) {
        throw new IllegalArgumentException(SETTING + " must be true or false, not '" + given + "'");
      }
      isAdapted = Boolean.valueOf(given.equalsIgnoreCase("true") && Host.isAvailable());
    }
    return isAdapted.booleanValue();
  }

  static String setting() {
    return SQLConf.get().getConfString(SETTING, "true").trim();
  }

  private Table plain() {
    return format.plain().getTable(schema, new Transform[0], new HashMap<String, String>());
  }

  @Override
  public String name() {
    return displayName(topics);
  }

  @Override
  public String topic() {
    return topics;
  }

  @Override
  public Transform[] partitioning() {
    return partitioning;
  }

  @Override
  public ScanBuilder newScanBuilder(CaseInsensitiveStringMap options) {
    if (!isAdapted()) {
      return ((SupportsRead) plain()).newScanBuilder(options);
    }
    String savedOptions = savedOptions();
    boolean hasSavedOptions = !savedOptions.isEmpty();
    boolean setsLiveRead =
        options.containsKey("liveRead") || savedOptions.matches("(?i).*\"liveRead\":.*");
    boolean isReadAnew = !setsLiveRead && RunningQuery.isPlanningMicroBatch();
    FirstUse moment = isReadAnew ? microBatchMoment(options) : moment(options);
    ObjectNode arguments = arguments(options);
    ObjectNode description = arguments.putObject("format");
    description.put("schema", schema.json()).put("inferred", isInferred);
    description.put("micro_batch", isReadAnew);
    // Spark asks for a count while it plans, which must not fix the DataFrame before an action.
    boolean counted =
        !hasSavedOptions && (isReadAnew || moment.isFixed() || TableReads.isRunning(this));
    for (String option : NOT_COUNTED) {
      counted &= !options.containsKey(option);
    }
    return new TopicScanBuilder(
        this, arguments, counted, hasSavedOptions || options.containsKey("where"), moment);
  }

  /** Returns the JSON of the options of a table in Spark's own catalog, or else empty text. */
  private String savedOptions() {
    for (StructField field : schema.fields()) {
      if (field.metadata().contains(SAVED_OPTIONS)) {
        return field.metadata().getString(SAVED_OPTIONS);
      }
    }
    return "";
  }

  /** All queries of a DataFrame share a moment, so its first use fixes its rows. */
  synchronized FirstUse moment(CaseInsensitiveStringMap options) {
    return firstUses.of(options);
  }

  /** The scans of one micro-batch share a moment, which does not affect the DataFrame's own. */
  private synchronized FirstUse microBatchMoment(CaseInsensitiveStringMap options) {
    Object query = RunningQuery.current();
    FirstUses uses = (FirstUses) microBatchUses.get(query);
    if (uses == null || uses.batch != RunningQuery.batch()) {
      uses = new FirstUses(RunningQuery.batch());
      microBatchUses.put(query, uses);
    }
    return uses.of(options);
  }

  @Override
  @SuppressWarnings("cast") // Janino has no generics
  public WriteBuilder newWriteBuilder(LogicalWriteInfo given) {
    LogicalWriteInfo info = PartitionedWrite.of(given, partitioning);
    if (!isAdapted()) {
      return ((SupportsWrite) plain()).newWriteBuilder(info);
    }
    ObjectNode arguments = arguments(info.options());
    arguments.putObject("format");
    return new TopicWrite(this, (String) info.options().get("topic"), arguments, info.schema());
  }

  static ObjectNode arguments(CaseInsensitiveStringMap options) {
    return Call.JSON.createObjectNode().putPOJO("options", options.asCaseSensitiveMap());
  }

  @Override
  public StructField field(String name) {
    return schema.apply(name);
  }

  @Override
  public StructType beginWrite(
      ObjectNode arguments, StructType given, Moment moment, String topic) {
    if (arguments.has("overwrite")) {
      FormatReads.describe(arguments.putArray("reads"), topic);
      arguments.put("session_mode", SQLConf.get().getConfString(Session.OVERWRITE_MODE, "STATIC"));
    }
    return given;
  }

  @Override
  public void committed() {}

  /** The moments of a table's reads, either in one micro-batch or outside any. */
  private static final class FirstUses {
    final long batch;
    private final Map<Object, Object> byOptions = new HashMap<Object, Object>();

    FirstUses(long batch) {
      this.batch = batch;
    }

    FirstUse of(CaseInsensitiveStringMap options) {
      if (!byOptions.containsKey(options)) {
        byOptions.put(options, new FirstUse(batch != NO_BATCH));
      }
      return (FirstUse) byOptions.get(options);
    }
  }
}
