package jjq.spark.task;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.Serializable;
import java.nio.ByteBuffer;
import jjq.spark.host.Call;
import jjq.spark.host.Errors;
import jjq.spark.host.Host;
import jjq.spark.host.Interpreter;
import jjq.spark.host.Link;
import org.apache.arrow.memory.BufferAllocator;
import org.apache.arrow.vector.ValueVector;
import org.apache.arrow.vector.VectorSchemaRoot;
import org.apache.arrow.vector.ipc.ArrowStreamReader;
import org.apache.spark.broadcast.Broadcast;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.catalyst.expressions.UnsafeProjection;
import org.apache.spark.sql.connector.read.InputPartition;
import org.apache.spark.sql.connector.read.PartitionReader;
import org.apache.spark.sql.connector.read.PartitionReaderFactory;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.util.ArrowUtils;
import org.apache.spark.sql.vectorized.ArrowColumnVector;
import org.apache.spark.sql.vectorized.ColumnVector;
import org.apache.spark.sql.vectorized.ColumnarBatch;

/**
 * The tasks of a batch read or a micro-batch. Each asks a child for one batch of rows at a time.
 */
public final class TaskReads implements PartitionReaderFactory {
  private static final long serialVersionUID = 1L;

  private final Interpreter interpreter;
  private final Serializable reader; // its pickle, or a Broadcast of that
  private final StructType sent;
  private final StructType wanted;
  private final boolean isColumnar;

  /**
   * `answer` describes the rows that the pickled reader sends, of which Spark gets the `wanted`
   * columns.
   */
  public TaskReads(
      Interpreter interpreter, Serializable reader, JsonNode answer, StructType wanted) {
    this.interpreter = interpreter.inSession();
    this.reader = reader;
    this.wanted = wanted;
    sent = Call.schema(answer.get("schema"));
    isColumnar = answer.get("columnar").asBoolean();
  }

  public static InputPartition[] tasks(Link.Reply planned) {
    InputPartition[] tasks = new InputPartition[planned.attachments.length];
    for (int i = 0; i < tasks.length; i++) {
      tasks[i] = new Task(planned.attachments[i]);
    }
    return tasks;
  }

  @Override
  public boolean supportColumnarReads(InputPartition task) {
    return isColumnar;
  }

  @Override
  @SuppressWarnings("unchecked")
  public PartitionReader<ColumnarBatch> createColumnarReader(InputPartition task) {
    PartitionReader<?> batches = new Batches(this, (Task) task);
    return (PartitionReader<ColumnarBatch>) batches;
  }

  @Override
  @SuppressWarnings("unchecked")
  public PartitionReader<InternalRow> createReader(InputPartition task) {
    PartitionReader<?> rows = new Rows(new Batches(this, (Task) task), wanted);
    return (PartitionReader<InternalRow>) rows;
  }

  public static final class Task implements InputPartition {
    private static final long serialVersionUID = 1L;
    final byte[] pickled; // empty if it has nothing to read
    final Broadcast<?> rows; // a batch that the driver has read, in place of the pickled task

    public Task(byte[] pickled) {
      this.pickled = pickled;
      rows = null;
    }

    public Task(Broadcast<?> rows) {
      pickled = new byte[0];
      this.rows = rows;
    }
  }

  private static final class Batches implements PartitionReader<Object> {
    private final TaskReads reads;
    private final byte[] task;
    private Link link; // null before the first batch and after the last
    private Broadcast<?> unreadRows;
    private boolean isDone;
    private boolean hasFailed;
    private ArrowStreamReader arrow; // owns the buffers of a batch that is not columnar
    private ColumnarBatch batch;

    Batches(TaskReads reads, Task task) {
      this.reads = reads;
      this.task = task.pickled;
      unreadRows = task.rows;
      isDone = task.pickled.length == 0;
    }

    @Override
    public boolean next() throws IOException {
      if (unreadRows != null) {
        batch = decode((byte[]) unreadRows.value());
        unreadRows = null;
        return true;
      }
      byte[][] rows = isDone ? new byte[0][] : fetch();
      if (rows.length > 0) {
        batch = decode(rows[0]);
      } else if (!isDone) {
        isDone = true;
        link.release(Call.IDLE_SECONDS);
        link = null;
      }
      return !isDone;
    }

    private ColumnarBatch decode(byte[] rows) throws IOException {
      ColumnarBatch all =
          reads.isColumnar ? MessageVector.batch(ByteBuffer.wrap(rows), reads.sent) : load(rows);
      return PaddedVector.select(all, reads.sent, reads.wanted);
    }

    private byte[][] fetch() {
      try {
        if (link != null) {
          return link.call(Link.request("next")).attachments;
        }
        Object reader =
            reads.reader instanceof Broadcast
                ? ((Broadcast<?>) reads.reader).value()
                : (Object) reads.reader;
        link = Host.link(reads.interpreter, Host.TASK, Host.TASK);
        return link.call(
                Link.request("read").put("columnar", reads.isColumnar), new Object[] {reader, task})
            .attachments;
      } catch (IOException error) {
        hasFailed = true;
        throw Errors.inTask(error);
      }
    }

    /** Spark's own vectors read every type. */
    private ColumnarBatch load(byte[] stream) throws IOException {
      if (arrow != null) {
        arrow.close();
      }
      Object allocator =
          ArrowUtils
              .rootAllocator(); // javac warns of that class, whose annotations Spark does not ship
      arrow = new ArrowStreamReader(new ByteArrayInputStream(stream), (BufferAllocator) allocator);
      arrow.loadNextBatch();
      VectorSchemaRoot root = arrow.getVectorSchemaRoot();
      ColumnVector[] columns = new ColumnVector[reads.sent.length()];
      for (int i = 0; i < columns.length; i++) {
        columns[i] = new ArrowColumnVector((ValueVector) root.getVector(i));
      }
      return new ColumnarBatch(columns, root.getRowCount());
    }

    @Override
    public Object get() {
      return batch;
    }

    /** Rows may remain, as after a limit. */
    @Override
    public void close() throws IOException {
      if (link != null && hasFailed) {
        link.close();
      } else if (link != null) {
        link.stopRead();
      }
      link = null;
      isDone = true;
      if (arrow != null) {
        arrow.close();
        arrow = null;
      }
    }
  }

  private static final class Rows implements PartitionReader<Object> {
    private final Batches batches;
    private final UnsafeProjection packing;
    private ColumnarBatch batch;
    private int row;

    Rows(Batches batches, StructType schema) {
      this.batches = batches;
      packing = UnsafeProjection.create(schema);
    }

    @Override
    public boolean next() throws IOException {
      if (batch == null || ++row == batch.numRows()) {
        batch = batches.next() ? (ColumnarBatch) batches.get() : null;
        row = 0;
      }
      return batch != null;
    }

    @Override
    public Object get() {
      return packing.apply(batch.getRow(row));
    }

    @Override
    public void close() throws IOException {
      batches.close();
    }
  }
}
