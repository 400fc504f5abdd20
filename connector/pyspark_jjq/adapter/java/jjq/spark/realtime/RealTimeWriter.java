package jjq.spark.realtime;

// since Spark 4.2
import java.io.IOException;
import java.io.InterruptedIOException;
import java.util.ArrayList;
import java.util.List;
import jjq.spark.host.Host;
import jjq.spark.host.Link;
import jjq.spark.task.ArrowRows;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.catalyst.expressions.UnsafeProjection;
import org.apache.spark.sql.catalyst.expressions.UnsafeRow;
import org.apache.spark.sql.connector.write.DataWriter;
import org.apache.spark.sql.connector.write.WriterCommitMessage;
import org.apache.spark.sql.types.StructType;

/**
 * One task of a real-time sink. A thread sends real_time/sink.py the rows that arrived during its
 * previous append.
 */
final class RealTimeWriter implements DataWriter<Object>, Runnable {
  private static final long BUFFER_BYTES = 4L << 20;
  private static final int ROW_OVERHEAD_BYTES = 64;
  private static final ThreadLocal<RealTimeWriter> CURRENT = new ThreadLocal<RealTimeWriter>();

  private final Link link;
  private final StructType schema;
  private final UnsafeProjection packing;
  private final List<InternalRow> waiting = new ArrayList<InternalRow>();
  private long waitingBytes;
  private boolean isSending;
  private boolean isClosed;
  private volatile Throwable failure;

  RealTimeWriter(Link link, StructType schema) {
    this.link = link;
    this.schema = schema;
    packing = UnsafeProjection.create(schema);
    CURRENT.set(this);
    Host.daemon("jjq-real-time-writer", this);
  }

  /**
   * Lets an idle source report the failure of its task's sink, which would otherwise wait for the
   * next row.
   */
  @SuppressWarnings("cast")
  static void checkCurrent() throws IOException {
    if (CURRENT.get() != null) {
      ((RealTimeWriter) CURRENT.get()).check();
    }
  }

  private void check() throws IOException {
    if (failure != null) {
      throw new IOException(failure.getMessage(), failure);
    }
  }

  private void await() throws IOException {
    check();
    try {
      wait();
    } catch (InterruptedException stopped) {
      Thread.currentThread().interrupt();
      throw new InterruptedIOException("the task was stopped");
    }
  }

  @Override
  public synchronized void write(Object row) throws IOException {
    check();
    while (waitingBytes >= BUFFER_BYTES) {
      await();
    }
    UnsafeRow packed = packing.apply((InternalRow) row);
    waiting.add(((InternalRow) packed).copy());
    waitingBytes += packed.getSizeInBytes() + ROW_OVERHEAD_BYTES;
    notifyAll();
  }

  /**
   * Records that the previous rows are acknowledged, and returns the next ones, or null after the
   * task.
   */
  synchronized Object[] take()
      throws IOException { // not private, because Janino would then lock the class
    isSending = false;
    notifyAll();
    while (waiting.isEmpty() && !isClosed) {
      await();
    }
    Object[] rows = waiting.toArray();
    waiting.clear();
    waitingBytes = 0;
    isSending = true;
    notifyAll();
    return isClosed ? null : rows;
  }

  @Override
  public void run() {
    try {
      send(new ArrowRows(schema));
    } catch (Throwable error) {
      synchronized (this) {
        failure = error;
        notifyAll();
      }
    }
  }

  private void send(ArrowRows batch) throws IOException {
    try {
      for (Object[] rows = take(); rows != null; rows = take()) {
        for (Object row : rows) {
          batch.add((InternalRow) row);
        }
        batch.send(link, "append");
      }
    } finally {
      batch.close();
    }
  }

  @Override
  public synchronized WriterCommitMessage commit() throws IOException {
    while (isSending || !waiting.isEmpty()) {
      await();
    }
    link.release(RealTimeRole.IDLE_SECONDS);
    return null;
  }

  /** Ends the child at once, so that its rows do not follow those of the next attempt. */
  @Override
  public void abort() {
    link.close();
  }

  @Override
  public synchronized void close() {
    CURRENT.remove();
    isClosed = true;
    notifyAll();
  }
}
// end
