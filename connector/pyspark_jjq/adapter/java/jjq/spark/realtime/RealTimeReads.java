package jjq.spark.realtime;

// since Spark 4.2
import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.ByteBuffer;
import java.util.concurrent.TimeUnit;
import jjq.spark.host.Link;
import jjq.spark.task.MessageVector;
import jjq.spark.task.PaddedVector;
import org.apache.spark.TaskContext;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.connector.read.InputPartition;
import org.apache.spark.sql.connector.read.PartitionReader;
import org.apache.spark.sql.connector.read.PartitionReaderFactory;
import org.apache.spark.sql.connector.read.streaming.PartitionOffset;
import org.apache.spark.sql.connector.read.streaming.SupportsRealTimeRead;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.vectorized.ColumnarBatch;
import org.apache.spark.util.CollectionAccumulator;
import org.apache.spark.util.TaskFailureListener;

/**
 * The tasks of a real-time source. Each asks real_time/source.py for one Arrow message at a time.
 */
final class RealTimeReads implements PartitionReaderFactory, TaskFailureListener {
  private static final long serialVersionUID = 1L;
  private static final long LONGEST_WAIT_MS = 500; // between checks of the sink

  private final RealTimeRole source;
  private final StructType sent;
  private final StructType wanted;
  private final CollectionAccumulator<String> failures;

  RealTimeReads(
      RealTimeRole source,
      StructType sent,
      StructType wanted,
      CollectionAccumulator<String> failures) {
    this.source = source;
    this.sent = sent;
    this.wanted = wanted;
    this.failures = failures;
  }

  @Override
  public void onTaskFailure(TaskContext task, Throwable error) {
    failures.add(error.toString());
  }

  @Override
  @SuppressWarnings("unchecked") // Janino has no generics, so Reader returns Object
  public PartitionReader<InternalRow> createReader(InputPartition task) {
    TaskContext.get().addTaskFailureListener(this);
    try {
      JsonNode arguments = ((Share) task).json;
      PartitionReader<?> reader = new Reader(source.begin(arguments), ((Share) task).index, this);
      return (PartitionReader<InternalRow>) reader;
    } catch (IOException error) {
      throw new UncheckedIOException(error.getMessage(), error);
    }
  }

  /** The arguments of one task, or the positions that it has reached. */
  @SuppressWarnings("serial") // Jackson's nodes are serializable
  static final class Share implements InputPartition, PartitionOffset {
    final int index;
    final JsonNode json;
    boolean isRetry;

    Share(int index, JsonNode json) {
      this.index = index;
      this.json = json;
    }
  }

  private static final class Reader implements SupportsRealTimeRead<Object> {
    private final Link link;
    private final int index;
    private final RealTimeReads reads;
    private ColumnarBatch batch;
    private int taken;
    private Share reached;

    Reader(Link link, int index, RealTimeReads reads) {
      this.link = link;
      this.index = index;
      this.reads = reads;
    }

    @Override
    public SupportsRealTimeRead.RecordStatus nextWithTimeout(Long now, Long timeoutMs)
        throws IOException {
      boolean found =
          reached == null
              && (batch != null && taken < batch.numRows() || fetch(timeoutMs.longValue()));
      if (found) {
        taken++;
      }
      return SupportsRealTimeRead.RecordStatus.newStatusWithoutArrivalTime(found);
    }

    private boolean fetch(long timeoutMs) throws IOException {
      long began = System.nanoTime();
      for (long left = timeoutMs;
          left > 0;
          left = timeoutMs - TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - began)) {
        byte[][] rows =
            link.call(Link.request("poll").put("ms", Math.min(left, LONGEST_WAIT_MS))).attachments;
        TaskContext.get().killTaskIfInterrupted(); // a stopped query must not pass on a later row
        RealTimeWriter.checkCurrent();
        if (rows.length == 0) { // the topic has changed
          return false;
        }
        if (rows[0].length > 0) {
          batch =
              PaddedVector.select(
                  MessageVector.batch(ByteBuffer.wrap(rows[0]), reads.sent),
                  reads.sent,
                  reads.wanted);
          taken = 0;
          return true;
        }
      }
      return false;
    }

    /** Spark calls this at the end of the batch, possibly more than once. */
    @Override
    public PartitionOffset getOffset() {
      if (reached == null) {
        try {
          reached = new Share(index, link.call(Link.request("finish").put("taken", taken)).result);
        } catch (IOException error) {
          throw new UncheckedIOException(error.getMessage(), error);
        }
        reached.isRetry = TaskContext.get().attemptNumber() > 0;
        link.release(RealTimeRole.IDLE_SECONDS);
      }
      return reached;
    }

    @Override
    public Object get() {
      return batch.getRow(taken - 1);
    }

    @Override
    public boolean next() {
      throw new UnsupportedOperationException("a real-time read needs a timeout");
    }

    @Override
    public void close() {}
  }
}
// end
