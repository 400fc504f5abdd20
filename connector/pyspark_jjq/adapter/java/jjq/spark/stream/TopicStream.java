package jjq.spark.stream;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.util.HashMap;
import java.util.Iterator;
import java.util.LongSummaryStatistics;
import java.util.Map;
import java.util.Optional;
import jjq.spark.host.Call;
import jjq.spark.host.Errors;
import jjq.spark.host.Host;
import jjq.spark.host.Interpreter;
import jjq.spark.host.Link;
import jjq.spark.internals.RunningQuery;
import jjq.spark.task.TaskReads;
import org.apache.spark.sql.connector.read.InputPartition;
import org.apache.spark.sql.connector.read.PartitionReaderFactory;
import org.apache.spark.sql.connector.read.streaming.MicroBatchStream;
import org.apache.spark.sql.connector.read.streaming.Offset;
import org.apache.spark.sql.connector.read.streaming.ReadAllAvailable;
import org.apache.spark.sql.connector.read.streaming.ReadLimit;
import org.apache.spark.sql.connector.read.streaming.ReportsSourceMetrics;
import org.apache.spark.sql.connector.read.streaming.SupportsTriggerAvailableNow;
import org.apache.spark.sql.types.StructType;
import org.slf4j.LoggerFactory;

/**
 * A stream that adapter/stream.py plans over a link of its own. Its checkpoints are those of the
 * Python source.
 */
public class TopicStream
    implements MicroBatchStream, ReportsSourceMetrics, SupportsTriggerAvailableNow {
  final Interpreter interpreter = Interpreter.ofSession();
  protected final ObjectNode arguments;
  // It begins with the columns that Spark expects, which before 4.2 may exceed the scan's.
  protected StructType schema;
  private final QueryReports reports = new QueryReports();
  private String name;
  private volatile Link link;
  private volatile boolean isStopped;
  private ReadLimit defaultLimit;
  private volatile Offset latest; // the ends of the partitions at the last poll
  private volatile StructType used; // the columns of the last micro-batch
  private PartitionReaderFactory reads; // of those columns
  private volatile ArrayNode passed; // the columns that reach the sink, once Python knows them
  private boolean isPolled;
  private boolean hasTarget; // where an availableNow query ends
  private boolean hasWatermark;
  protected boolean hasUnloggedStart; // only Python knows that the query is new
  boolean isOrdered; // by eventTimeOrder
  OrderedStreams group; // set at the first poll

  public TopicStream(String name, ObjectNode arguments) {
    this.name = name;
    this.arguments = arguments;
  }

  public void open() {
    try {
      JsonNode answer = connect();
      name = arguments.has("format") ? answer.get("name").asText() : name;
      schema = Call.schema(answer.get("schema"));
      isOrdered = answer.get("ordered").asBoolean();
      defaultLimit =
          answer.hasNonNull("max_rows")
              ? ReadLimit.maxRows(answer.get("max_rows").asLong())
              : ReadLimit.allAvailable();
    } catch (IOException error) {
      throw Errors.onDriver(error);
    }
  }

  private JsonNode connect() throws IOException {
    link = Host.link(interpreter, Host.DRIVER, null);
    ObjectNode request = Link.request("stream");
    request.setAll(arguments);
    JsonNode answer = link.call(request).result;
    if (hasTarget) {
      link.call(request("available_now"));
    }
    if (hasWatermark) {
      link.call(request("watermark"));
    }
    if (passed != null) {
      link.call(withPassed(request("passed")));
    }
    return answer;
  }

  /** Tells Python once which columns the query passes on. Its plan does not exist yet at `open`. */
  protected void sendPassedColumns() {
    if (passed == null) {
      passed = PassedColumns.of(this);
      if (passed != null) {
        call(withPassed(request("passed")));
      }
    }
  }

  protected ObjectNode withPassed(ObjectNode request) {
    if (passed != null) {
      request.set("passed", passed);
    }
    return request;
  }

  private static ObjectNode request(String operation) {
    return Link.request("stream_" + operation);
  }

  private Link.Reply call(ObjectNode request) {
    try {
      return callOrReconnect(request);
    } catch (IOException error) {
      throw Errors.inStream(request.get("operation").asText(), error);
    }
  }

  /**
   * If the driver's child dies, the stream goes on in the next one, as it would after a restart of
   * the query.
   */
  private Link.Reply callOrReconnect(ObjectNode request) throws IOException {
    try {
      return link.call(request);
    } catch (IOException error) {
      if (error instanceof Link.Refused || Errors.isStop(error) || isStopped || hasUnloggedStart) {
        throw error;
      }
    }
    LoggerFactory.getLogger("jjq.spark")
        .warn("the Python process of " + this + " has exited; starting it again");
    connect();
    return link.call(request);
  }

  private Offset ask(ObjectNode request, Offset start) {
    JsonNode offsets = call(start == null ? request : request.put("start", start.json())).result;
    return offsets.isNull() ? null : deserializeOffset(offsets.asText());
  }

  @Override
  public InputPartition[] planInputPartitions(Offset start, Offset end) {
    sendPassedColumns();
    hasUnloggedStart = false;
    return TaskReads.tasks(
        call(request("tasks").put("start", start.json()).put("end", end.json())));
  }

  @Override
  public synchronized PartitionReaderFactory createReaderFactory() {
    StructType now = UsedColumns.of(this, schema);
    if (!now.equals(used)) {
      reads = reads(now);
      used = now;
    }
    return reads;
  }

  /** Returns the reader of these columns. */
  protected PartitionReaderFactory reads(StructType columns) {
    Link.Reply reply =
        call(
            withUsed(request("reader"), columns)
                .put("columnar", arguments.get("columnar").asText()));
    return new TaskReads(interpreter, reply.attachments[0], reply.result, schema);
  }

  protected ObjectNode withUsed(ObjectNode request, StructType columns) {
    return columns.equals(schema) ? request : request.put("used", columns.json());
  }

  public String describeColumns() {
    return used == null ? "" : " ReadSchema: " + used.catalogString();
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

  protected static long offset(JsonNode topic, String partition) {
    return topic.at("/" + partition + "/0").asLong();
  }

  protected static JsonNode parse(Object offset) {
    try {
      return Call.JSON.readTree(((Offset) offset).json());
    } catch (IOException error) {
      throw new IllegalStateException(error);
    }
  }

  @Override
  public void prepareForTriggerAvailableNow() {
    call(request("available_now"));
    hasTarget = true;
  }

  /** Python applies its own limits, unless a trigger replaces this one with ReadAllAvailable. */
  @Override
  public ReadLimit getDefaultReadLimit() {
    return defaultLimit;
  }

  @Override
  public Offset reportLatestOffset() {
    latest = ask(request("latest"), null);
    return latest;
  }

  @Override
  public Offset latestOffset(Offset start, ReadLimit limit) {
    if (!isPolled) {
      isPolled = true;
      prepareFirstPoll();
    }
    send(reports.finishedBatch());
    boolean isAlone = !isOrdered || limit instanceof ReadAllAvailable;
    Offset end = isAlone ? ownEnd(start, limit) : OrderedStreams.of(this).end(this, start, limit);
    send(reports.start());
    return end;
  }

  private void send(ObjectNode report) {
    if (report != null) {
      call(report);
    }
  }

  private void prepareFirstPoll() {
    if (RunningQuery.isAvailableNow() && !hasTarget) {
      prepareForTriggerAvailableNow(); // an ending option still applies
      LoggerFactory.getLogger("jjq.spark")
          .warn(
              "another source of this query does not support availableNow, so Spark"
                  + " reads "
                  + this
                  + " in one micro-batch without limits, and runs no closing batch for windows; if"
                  + " that source is format(\"jjq\"), call pyspark_jjq.register(spark) before its"
                  + " load()");
    }
    if (Watermarks.exist()) {
      call(request("watermark"));
      hasWatermark = true;
    }
  }

  /** The end of the next micro-batch, without regard to other streams. */
  Offset ownEnd(Offset start, ReadLimit limit) {
    sendPassedColumns();
    ObjectNode request =
        request("end")
            .put("query_id", RunningQuery.id())
            .put("real_time", RunningQuery.isRealTime());
    return ask(request.put("limited", !(limit instanceof ReadAllAvailable)), start);
  }

  /** Includes the records that minOffsetsPerTrigger has just held back. */
  Offset endNow(Offset start) {
    return ask(request("end_now"), start);
  }

  Offset endBefore(Offset start, long eventTime) {
    return ask(request("end_now").put("before", eventTime), start);
  }

  @Override
  public Offset initialOffset() {
    Offset initial = ask(request("initial"), null);
    hasUnloggedStart = true;
    return initial;
  }

  @Override
  public void commit(Offset end) {
    call(request("commit").put("query_id", RunningQuery.id()).put("end", end.json()));
  }

  @Override
  public void stop() {
    isStopped = true;
    try {
      send(reports.end());
    } catch (Exception error) { // as when Spark's context has stopped
      LoggerFactory.getLogger("jjq.spark")
          .debug("the status of " + this + " lacks the end of its query: " + error);
    } finally {
      link.close();
    }
  }

  @Override
  public Offset latestOffset() {
    throw new UnsupportedOperationException("a poll needs its start");
  }

  @Override
  public Offset deserializeOffset(String json) {
    return new Offsets(json);
  }

  @Override
  public String toString() {
    return "jjq[" + name + "]";
  }

  private static final class Offsets extends Offset {
    private final String json;

    Offsets(String json) {
      this.json = json;
    }

    @Override
    public String json() {
      return json;
    }
  }
}
