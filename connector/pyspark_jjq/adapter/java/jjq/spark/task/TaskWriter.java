package jjq.spark.task;

import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import jjq.spark.host.Call;
import jjq.spark.host.Errors;
import jjq.spark.host.Host;
import jjq.spark.host.Interpreter;
import jjq.spark.host.Link;
import org.apache.spark.TaskContext;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.catalyst.expressions.UnsafeProjection;
import org.apache.spark.sql.catalyst.expressions.UnsafeRow;
import org.apache.spark.sql.connector.write.DataWriter;
import org.apache.spark.sql.connector.write.DataWriterFactory;
import org.apache.spark.sql.connector.write.WriterCommitMessage;
import org.apache.spark.sql.connector.write.streaming.StreamingDataWriterFactory;
import org.apache.spark.sql.internal.SQLConf;
import org.apache.spark.sql.types.StructType;

/**
 * One task of a write. It takes a child only for its first batch, so a small task reuses the child
 * that read its rows.
 */
public final class TaskWriter implements DataWriter<Object> {
  private static final long BATCH_BYTES =
      8L << 20; // Python stores one batch while the task builds the next

  private final Factory factory;
  private final int partition;
  private final long maxBytes = Math.min(BATCH_BYTES, SQLConf.get().arrowMaxBytesPerBatch());
  private final int maxRows =
      SQLConf.get().arrowMaxRecordsPerBatch(); // no limit unless it is positive
  private UnsafeProjection packing;
  private ArrowRows batch;
  private Link link;
  private int rows;
  private long bytes;

  public TaskWriter(Factory factory, int partition) {
    this.factory = factory;
    this.partition = partition;
  }

  /**
   * Adds up the sizes of the rows, because measuring Arrow's columns takes quadratic time for a run
   * of null arrays.
   */
  @Override
  public void write(Object given) {
    InternalRow row = (InternalRow) given;
    if (!(row instanceof UnsafeRow)) {
      packing = packing == null ? UnsafeProjection.create(factory.schema) : packing;
      row = packing.apply(row);
    }
    batch = batch == null ? new ArrowRows(factory.schema) : batch;
    batch.add(row);
    bytes += ((UnsafeRow) row).getSizeInBytes();
    if (++rows == maxRows || bytes >= maxBytes) {
      flush();
    }
  }

  public boolean hasRows() {
    return batch != null;
  }

  private void flush() {
    try {
      if (link == null) {
        link = Host.link(factory.interpreter, Host.TASK, Host.TASK);
        ObjectNode request = Link.request("write").put("partition", partition);
        link.call(
            request.putPOJO("properties", TaskContext.get().getLocalProperties()),
            new Object[] {factory.writer});
      }
      if (rows > 0) {
        batch.send(link, "rows");
      }
    } catch (IOException error) {
      throw Errors.inTask(error);
    }
    rows = 0;
    bytes = 0;
  }

  @Override
  public WriterCommitMessage commit() {
    flush();
    try {
      Output output = new Output(link.call(Link.request("end")).attachments[0]);
      link.release(Call.IDLE_SECONDS);
      link = null;
      return output;
    } catch (IOException error) {
      throw Errors.inTask(error);
    }
  }

  /** Maintenance removes the files that the child has staged. */
  @Override
  public void abort() {}

  @Override
  public void close() {
    if (link != null) {
      link.close();
    }
    if (batch != null) {
      batch.close();
    }
  }

  public static final class Factory implements DataWriterFactory, StreamingDataWriterFactory {
    private static final long serialVersionUID = 1L;
    final Interpreter interpreter;
    final byte[] writer;
    final StructType schema;

    public Factory(Interpreter interpreter, byte[] writer, StructType schema) {
      this.interpreter = interpreter;
      this.writer = writer;
      this.schema = schema;
    }

    @Override
    @SuppressWarnings("unchecked")
    public DataWriter<InternalRow> createWriter(int partition, long task) {
      DataWriter<?> writer = new TaskWriter(this, partition);
      return (DataWriter<InternalRow>) writer;
    }

    @Override
    public DataWriter<InternalRow> createWriter(int partition, long task, long batch) {
      return createWriter(partition, task);
    }
  }

  public static final class Output implements WriterCommitMessage {
    private static final long serialVersionUID = 1L;
    public final byte[] pickled;

    Output(byte[] pickled) {
      this.pickled = pickled;
    }
  }
}
