package jjq.spark.realtime;

// since Spark 4.2
import com.fasterxml.jackson.databind.node.ObjectNode;
import com.fasterxml.jackson.databind.util.RawValue;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.Collections;
import java.util.Map;
import java.util.WeakHashMap;
import jjq.spark.host.Call;
import jjq.spark.internals.RunningQuery;
import jjq.spark.table.BaseTable;
import jjq.spark.table.CachedQueries;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.connector.write.DataWriter;
import org.apache.spark.sql.connector.write.PhysicalWriteInfo;
import org.apache.spark.sql.connector.write.WriterCommitMessage;
import org.apache.spark.sql.connector.write.streaming.StreamingDataWriterFactory;
import org.apache.spark.sql.connector.write.streaming.StreamingWrite;
import org.apache.spark.sql.types.StructType;

/**
 * The sink of a real-time query. Its tasks append their rows, so the driver has nothing to commit.
 */
public final class RealTimeWrite implements StreamingWrite, StreamingDataWriterFactory {
  private static final long serialVersionUID = 1L;
  private static final Map<Object, RealTimeWrite> BY_RUN =
      Collections.synchronizedMap(new WeakHashMap<Object, RealTimeWrite>());

  private final RealTimeRole sink;
  private final StructType schema;
  private final String topic;

  private RealTimeWrite(ObjectNode arguments, StructType schema, String topic) {
    ObjectNode request = arguments.deepCopy();
    request
        .put("aggregates", RunningQuery.aggregates())
        .putRawValue("schema", new RawValue(schema.json()));
    request
        .put("resumes", RunningQuery.batch() > 0)
        .put("batch", RunningQuery.batch())
        .put("query_id", RunningQuery.id());
    sink = new RealTimeRole(new Call("real_time_sink", request));
    this.schema = schema;
    this.topic = topic;
  }

  /** Spark asks for every batch, but all batches of a run share their children. */
  public static StreamingWrite of(ObjectNode arguments, StructType schema, String topic) {
    Object run = RunningQuery.current();
    if (!BY_RUN.containsKey(run)) {
      BY_RUN.put(run, new RealTimeWrite(arguments, schema, topic));
    }
    return (StreamingWrite) BY_RUN.get(run);
  }

  @Override
  @SuppressWarnings("unchecked")
  public DataWriter<InternalRow> createWriter(int partition, long task, long batch) {
    try {
      DataWriter<?> writer =
          new RealTimeWriter(
              sink.begin(Call.JSON.createObjectNode().put("index", partition)), schema);
      return (DataWriter<InternalRow>) writer;
    } catch (IOException error) {
      throw new UncheckedIOException(error.getMessage(), error);
    }
  }

  @Override
  public StreamingDataWriterFactory createStreamingWriterFactory(PhysicalWriteInfo info) {
    return this;
  }

  @Override
  public boolean useCommitCoordinator() {
    return false;
  }

  @Override
  public String toString() {
    return BaseTable.displayName(topic);
  }

  @Override
  public void commit(long batch, WriterCommitMessage[] messages) {
    CachedQueries.refresh(topic);
  }

  @Override
  public void abort(long batch, WriterCommitMessage[] messages) {
    CachedQueries.refresh(topic);
  }
}
// end
