package jjq.spark;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Collections;
import java.util.Map;
import java.util.WeakHashMap;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.connector.write.DataWriterFactory;
import org.apache.spark.sql.connector.write.PhysicalWriteInfo;
import org.apache.spark.sql.connector.write.WriterCommitMessage;
import org.apache.spark.sql.connector.write.streaming.StreamingDataWriterFactory;
import org.apache.spark.sql.connector.write.streaming.StreamingWrite;
import org.apache.spark.sql.types.StructType;
import org.slf4j.LoggerFactory;

/**
 * The sink of a query's micro-batches. They share one planned Python writer, which saves two of their three calls to
 * Python. Each commit still checks the table as it is then, and so does each task that writes files.
 */
@SuppressWarnings("cast") // Janino has no generics
final class MicroBatchWrite implements StreamingWrite {
  private static final String OFFSET_LOG = "jjq.offsetLog"; // a property of the tasks, which report it to the commit
  private static final Map<Object, MicroBatchWrite> BY_RUN =
      Collections.synchronizedMap(new WeakHashMap<Object, MicroBatchWrite>());

  private final TopicTable table;
  private final String request;
  private final StructType schema;
  private final StreamingWrite python;
  private StreamingDataWriterFactory tasks;
  private String offsetLog;

  private MicroBatchWrite(TopicTable table, ObjectNode arguments, String queryId, StructType schema) {
    this.table = table;
    this.schema = schema;
    request = arguments.toString();
    python = new Call("write", arguments).write(queryId, schema).toStreaming();
  }

  static StreamingWrite of(TopicTable table, ObjectNode arguments, String queryId, StructType schema) {
    RunningQuery.describe(arguments.put("is_first", !table.hasStreamed));
    JsonNode logged = arguments.remove("offset_log");
    MicroBatchWrite write = (MicroBatchWrite) BY_RUN.get(RunningQuery.current());
    if (write == null || !write.request.equals(arguments.toString()) || !write.schema.equals(schema)) {
      write = new MicroBatchWrite(table, arguments, queryId, schema);
      BY_RUN.put(RunningQuery.current(), write);
    }
    write.offsetLog = logged == null ? null : logged.asText();
    return write;
  }

  @Override
  public StreamingDataWriterFactory createStreamingWriterFactory(PhysicalWriteInfo info) {
    SparkSession.active().sparkContext().setLocalProperty(OFFSET_LOG, offsetLog);
    if (tasks == null) {
      CallLimit.PLAN_WRITE.enter();
      try {
        tasks = new SizedBatches((DataWriterFactory) python.createStreamingWriterFactory(info), schema);
      } finally {
        CallLimit.PLAN_WRITE.leave();
      }
    }
    return tasks;
  }

  @Override
  public void commit(long batch, WriterCommitMessage[] messages) {
    CallLimit.COMMIT.enter();
    try {
      python.commit(batch, messages);
    } finally {
      CallLimit.COMMIT.leave();
    }
    table.hasStreamed = true;
    Plans.refreshCaches(table.topic());
  }

  /** If the table no longer fits the query, this fails too, and Spark would hide the first error behind its own. */
  @Override
  public void abort(long batch, WriterCommitMessage[] messages) {
    try {
      python.abort(batch, messages);
    } catch (Exception error) {
      LoggerFactory.getLogger("jjq.spark").info("any files of the failed micro-batch are left for maintenance", error);
    }
  }
}
