package jjq.spark.realtime;

// since Spark 4.2
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.io.OutputStream;
import java.io.UncheckedIOException;
import java.nio.charset.StandardCharsets;
import java.util.Iterator;
import jjq.spark.host.Call;
import jjq.spark.internals.RunningQuery;
import jjq.spark.stream.TopicStream;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.Path;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.connector.read.InputPartition;
import org.apache.spark.sql.connector.read.PartitionReaderFactory;
import org.apache.spark.sql.connector.read.streaming.Offset;
import org.apache.spark.sql.connector.read.streaming.PartitionOffset;
import org.apache.spark.sql.connector.read.streaming.ReadLimit;
import org.apache.spark.sql.connector.read.streaming.SupportsRealTimeMode;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.util.CollectionAccumulator;

/**
 * A stream that can also run in real-time mode. Before each batch, Python still chooses the end of
 * a micro-batch, which checks the checkpoint against the topic. The tasks' positions then replace
 * those in that end.
 */
public final class RealTimeStream extends TopicStream implements SupportsRealTimeMode {
  private static final int MAX_STALLED_BATCHES = 2;

  private final CollectionAccumulator<String> failures =
      new CollectionAccumulator<String>(); // of this batch's tasks
  private final SparkSession session = SparkSession.active();
  private final Path startFile;
  private String topic; // null in micro-batch mode
  private long wantedTasks;
  private int tasks;
  private int stalledBatches;
  private Offset initial;
  private boolean isInitialSaved;
  private Offset polledFrom;
  private Offset polled;

  public RealTimeStream(String name, ObjectNode arguments, String checkpoint) {
    super(name, arguments);
    startFile = new Path(checkpoint, "start");
  }

  @Override
  public void prepareForRealTimeMode() {
    JsonNode answer = new Call("real_time_source", arguments).answer();
    if (!failures.isRegistered()) {
      failures.register(
          session.sparkContext(),
          scala.Option.apply((String) null),
          true); // also counts failed tasks
    }
    topic = answer.get("topic").asText();
    wantedTasks = answer.get("tasks").asLong();
  }

  @Override
  protected PartitionReaderFactory reads(StructType columns) {
    if (topic == null) {
      return super.reads(columns);
    }
    sendPassedColumns();
    ObjectNode request = arguments.deepCopy();
    Call call = new Call("real_time_source", withUsed(withPassed(request), columns));
    return new RealTimeReads(
        new RealTimeRole(call), Call.schema(call.answer().get("schema")), schema, failures);
  }

  @Override
  public Offset initialOffset() {
    if (initial == null) {
      try {
        isInitialSaved = files().exists(startFile);
        initial =
            isInitialSaved
                ? deserializeOffset(RunningQuery.read(session, startFile))
                : super.initialOffset();
      } catch (IOException error) {
        throw new UncheckedIOException(error);
      }
    }
    return initial;
  }

  /**
   * Spark logs offsets only after a real-time batch. If the first one failed, "latest" would move
   * and skip records.
   */
  private void saveInitial() throws IOException {
    Path draft = startFile.suffix(".new");
    OutputStream stream = files().create(draft, true);
    try {
      stream.write(initial.json().getBytes(StandardCharsets.UTF_8));
    } finally {
      stream.close();
    }
    if (!files().rename(draft, startFile)) {
      throw new IOException("cannot write " + startFile);
    }
    isInitialSaved = true;
  }

  private FileSystem files() throws IOException {
    return startFile.getFileSystem(session.sessionState().newHadoopConf());
  }

  @Override
  public Offset latestOffset(Offset start, ReadLimit limit) {
    polled = super.latestOffset(start, limit);
    polledFrom = start;
    return polled;
  }

  @Override
  public InputPartition[] planInputPartitions(Offset start) {
    if (!start.equals(polledFrom)) {
      latestOffset(start, getDefaultReadLimit());
    }
    if (start.equals(initial) && !isInitialSaved) {
      try {
        saveInitial();
      } catch (IOException error) {
        throw new UncheckedIOException(error);
      }
    }
    hasUnloggedStart = false;
    JsonNode latest = parse(polled);
    int partitions = topicIn(latest).size() - 1; // without the ID
    // All tasks must run at once, since one that waits for a core reads nothing.
    tasks =
        (int)
            Math.min(
                wantedTasks,
                (long)
                    Math.max(1, Math.min(partitions, session.sparkContext().defaultParallelism())));
    InputPartition[] shares = new InputPartition[tasks];
    for (int i = 0; i < tasks; i++) {
      ObjectNode share = Call.JSON.createObjectNode().put("index", i).put("count", tasks);
      share.set("start", parse(start));
      share.set("latest", latest);
      shares[i] = new RealTimeReads.Share(i, share);
    }
    return shares;
  }

  private JsonNode topicIn(JsonNode offset) {
    return (JsonNode) (Object) offset.get("topics").path(topic);
  }

  /**
   * An attempt that starts after its batch is over succeeds without reading, so Spark's limit on
   * attempts may never stop a row that always fails.
   */
  private void checkProgress(PartitionOffset[] reports) {
    JsonNode before = topicIn(parse(polledFrom));
    JsonNode available = topicIn(parse(polled));
    String stalled = null;
    for (PartitionOffset report : reports) {
      RealTimeReads.Share share = (RealTimeReads.Share) report;
      for (Iterator<String> keys = share.json.get("partitions").fieldNames();
          share.isRetry && keys.hasNext(); ) {
        String partition = String.valueOf(keys.next());
        long at = offset(share.json.get("partitions"), partition);
        if (at == offset(before, partition) && at < offset(available, partition)) {
          stalled = "offset " + at + " of partition " + partition;
        }
      }
    }
    stalledBatches = stalled == null ? 0 : stalledBatches + 1;
    if (stalledBatches >= MAX_STALLED_BATCHES) {
      throw new IllegalStateException(
          "a task of "
              + this
              + " has failed in "
              + stalledBatches
              + " batches without passing "
              + stalled
              + (failures.isZero()
                  ? "; see the logs of the executors"
                  : ": " + failures.value().get(0)));
    }
    failures.reset();
  }

  @Override
  public Offset mergeOffsets(PartitionOffset[] reports) {
    JsonNode[] reached = new JsonNode[tasks];
    for (PartitionOffset report : reports) {
      RealTimeReads.Share share = (RealTimeReads.Share) report;
      if (reached[share.index] != null && !reached[share.index].equals(share.json)) {
        throw new IllegalStateException(
            "two attempts of a task of " + this + " read different rows; restart the query");
      }
      reached[share.index] = share.json;
    }
    ObjectNode end = (ObjectNode) parse(polled);
    end.remove(java.util.Arrays.asList(new String[] {"since", "tasks"}));
    for (JsonNode report : reached) {
      if (report == null) {
        throw new IllegalStateException(
            "a task stopped reading " + this + " before its batch ended; use another trigger");
      }
      if (report.has("error")) {
        throw new IllegalStateException(report.get("error").asText());
      }
      if (report.get("partitions").size() > 0) {
        ((ObjectNode) topicIn(end)).setAll((ObjectNode) report.get("partitions"));
      }
    }
    checkProgress(reports);
    // Spark compares offsets as text, so the spaces must be Python's. Names have no commas or
    // quotes.
    return deserializeOffset(end.toString().replace(",", ", ").replace("\":", "\": "));
  }
}
// end
