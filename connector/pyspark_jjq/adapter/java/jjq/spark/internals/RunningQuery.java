package jjq.spark.internals;

import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import org.apache.hadoop.fs.Path;
import org.apache.spark.sql.catalyst.QueryPlanningTracker;
import org.apache.spark.sql.catalyst.plans.logical.Aggregate;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.connector.read.streaming.MicroBatchStream;
import org.apache.spark.sql.connector.read.streaming.Offset;
import org.apache.spark.sql.execution.QueryExecution;
import scala.jdk.javaapi.CollectionConverters;

/**
 * What Spark does not tell a source or sink about the streaming query of this thread. Its class has
 * moved between versions.
 */
public final class RunningQuery {
  public static final String QUERY_ID = "sql.streaming.queryId";

  private RunningQuery() {}

  /** Returns null outside a streaming query. */
  public static Object current() {
    String id = id();
    return id == null
        ? null
        : activeSession().sharedState().activeStreamingQueries().get(UUID.fromString(id));
  }

  public static boolean isRealTime() {
    return hasTrigger("RealTimeTrigger");
  }

  public static boolean isAvailableNow() {
    return hasTrigger("AvailableNowTrigger$");
  }

  private static boolean hasTrigger(String name) {
    Object query = current();
    return query != null && property(query, "trigger").getClass().getSimpleName().equals(name);
  }

  public static long batch() {
    String batch = activeSession().sparkContext().getLocalProperty("streaming.sql.batchId");
    return batch == null ? 0L : Long.parseLong(batch);
  }

  /** Returns null outside a streaming query. */
  public static String id() {
    return activeSession().sparkContext().getLocalProperty(QUERY_ID);
  }

  /** The plan whose leaves have the query's streams. */
  public static LogicalPlan plan() {
    return (LogicalPlan) property(current(), "logicalPlan");
  }

  /** The plan of the micro-batch that Spark is preparing, or null if that is not certain. */
  public static LogicalPlan optimizedBatch() {
    Object query = current();
    Object execution = query == null ? null : property(query, "lastExecution");
    boolean isCurrent =
        execution != null && ((Long) property(execution, "currentBatchId")).longValue() == batch();
    return isCurrent ? (LogicalPlan) property(execution, "optimizedPlan") : null;
  }

  /**
   * Whether this thread plans a streaming query's own micro-batch. The function of foreachBatch
   * runs its statements in the same thread, but each has its own tracker. Another sink may plan the
   * micro-batch again, as Delta Lake's does.
   */
  public static boolean isPlanningMicroBatch() {
    Object query = current();
    if (query == null || !hasForeachBatchSink(query)) {
      return query != null;
    }
    QueryExecution microBatch = (QueryExecution) property(query, "lastExecution");
    return microBatch != null && QueryPlanningTracker.get().contains(microBatch.tracker());
  }

  /** The sources that Spark polls. One that the plan uses twice is listed twice. */
  public static List<?> sources() {
    return CollectionConverters.asJava((scala.collection.Seq<?>) property(current(), "sources"));
  }

  /** Where a stream's next micro-batch starts, while Spark polls the sources. */
  public static Offset startOf(MicroBatchStream stream) {
    Object last =
        CollectionConverters.asJava(
                (scala.collection.Map<?, ?>) property(current(), "availableOffsets"))
            .get(stream);
    return last == null ? stream.initialOffset() : stream.deserializeOffset(((Offset) last).json());
  }

  /** Whether later rows of the query replace earlier ones. */
  public static boolean aggregates() {
    return aggregates((LogicalPlan) property(current(), "analyzedPlan"));
  }

  private static boolean aggregates(LogicalPlan plan) {
    boolean found = plan instanceof Aggregate && plan.isStreaming();
    for (Object child : CollectionConverters.asJava(plan.children())) {
      found |= aggregates((LogicalPlan) child);
    }
    return found;
  }

  /**
   * Adds the output mode, the checkpoint and the micro-batch's entry in the offset log, if a
   * streaming query makes the write.
   */
  public static void describe(ObjectNode arguments) {
    SparkSession session = activeSession();
    String batch = session.sparkContext().getLocalProperty("streaming.sql.batchId");
    Object query = current();
    if (query == null) {
      return;
    }
    arguments.put("output_mode", property(query, "outputMode").toString());
    arguments.put("checkpoint", checkpoint(query));
    if (batch() == 0) {
      ArrayNode queryIds = arguments.putArray("running_queries");
      for (Object queryId : ((Map<?, ?>) session.sharedState().activeStreamingQueries()).keySet()) {
        queryIds.add(queryId.toString());
      }
    }
    try {
      arguments.put("offset_log", read(session, new Path(checkpoint(query), "offsets/" + batch)));
    } catch (IOException notWrittenYet) {
      arguments.remove("offset_log");
    }
  }

  /**
   * Whether the checkpoint holds the state of an operator. Ask only after the tasks of a
   * micro-batch have run.
   */
  public static boolean hasState() throws IOException {
    Object query = current();
    if (query == null) {
      return false;
    }
    Path state = new Path(checkpoint(query), "state");
    return state.getFileSystem(activeSession().sessionState().newHadoopConf()).exists(state);
  }

  public static boolean hasForeachBatchSink(Object query) {
    return sink(query).getClass().getSimpleName().equals("ForeachBatchSink");
  }

  public static Object sink(Object query) {
    return property(query, "sink");
  }

  /** The query's name, or else that of its application. */
  public static String jobName(Object query) {
    Object name = property(query, "name");
    return name == null ? activeSession().sparkContext().appName() : name.toString();
  }

  public static boolean isActive(Object query) {
    return ((Boolean) property(query, "isActive")).booleanValue();
  }

  public static boolean hasFailed(Object query) {
    return ((scala.Option<?>) property(query, "exception")).isDefined();
  }

  /** The end of the last committed micro-batch, by source. */
  public static Map<?, ?> committedOffsets(Object query) {
    return CollectionConverters.asJava(
        (scala.collection.Map<?, ?>) property(query, "committedOffsets"));
  }

  public static String checkpoint(Object query) {
    return property(query, "resolvedCheckpointRoot").toString();
  }

  public static String read(SparkSession session, Path file) throws IOException {
    InputStream stream = file.getFileSystem(session.sessionState().newHadoopConf()).open(file);
    try {
      return new String(stream.readAllBytes(), StandardCharsets.UTF_8);
    } finally {
      stream.close();
    }
  }

  private static Object property(Object query, String name) {
    try {
      return query.getClass().getMethod(name).invoke(query);
    } catch (ReflectiveOperationException error) {
      throw SparkErrors.unsupported(error);
    }
  }

  /** Spark reports an internal error if a query still polls after its context has stopped. */
  private static SparkSession activeSession() {
    try {
      return SparkSession.active();
    } catch (Exception noSession) {
      throw SparkErrors.contextStopped();
    }
  }
}
