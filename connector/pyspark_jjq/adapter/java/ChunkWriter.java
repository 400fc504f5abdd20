package jjq.spark;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.io.Serializable;
import java.util.ArrayList;
import java.util.List;
import org.apache.spark.TaskContext;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.catalyst.expressions.UnsafeProjection;
import org.apache.spark.sql.catalyst.expressions.UnsafeRow;
import org.apache.spark.sql.connector.write.DataWriter;
import org.apache.spark.sql.connector.write.DataWriterFactory;
import org.apache.spark.sql.connector.write.DeltaWriter;
import org.apache.spark.sql.connector.write.DeltaWriterFactory;
import org.apache.spark.sql.connector.write.WriterCommitMessage;
import scala.jdk.javaapi.CollectionConverters;

/**
 * One task of DELETE, UPDATE or MERGE. Spark pushes rows while Python's writer pulls them, so the task collects them in
 * chunks of limited size, and runs a Python writer for each.
 */
@SuppressWarnings({"rawtypes", "unchecked", "serial"}) // Janino generates no bridge methods for type arguments
abstract class ChunkWriter implements DeltaWriter {
  private static final long BUFFER_BYTES = 32L << 20;
  private static final int ROW_OVERHEAD_BYTES = 64;

  final Factory factory;
  final Output output = new Output();
  private final int partition;
  private final long task;

  ChunkWriter(Factory factory, int partition, long task) {
    this.factory = factory;
    this.partition = partition;
    this.task = task;
  }

  static UnsafeProjection projection(List columns) {
    return UnsafeProjection.create(CollectionConverters.asScala(columns).toList());
  }

  /** Python's messages of all tasks. Deletes come first, because a MERGE may delete a key's row and insert another. */
  static WriterCommitMessage[] inOrder(WriterCommitMessage[] outputs) {
    List all = new ArrayList();
    for (WriterCommitMessage each : outputs) {
      if (each == null) {
        all.add(null); // Python refuses to commit
      } else {
        all.addAll(0, ((Output) each).deletes.messages);
        all.addAll(((Output) each).upserts.messages);
      }
    }
    return (WriterCommitMessage[]) all.toArray(new WriterCommitMessage[0]);
  }

  @Override
  public abstract void insert(Object row) throws IOException;

  @Override
  public void write(Object row) throws IOException {
    insert(row);
  }

  final void add(Chunks chunks, UnsafeRow packed) throws IOException {
    chunks.rows.add(((InternalRow) packed).copy());
    chunks.bytes += packed.getSizeInBytes() + ROW_OVERHEAD_BYTES;
    if (output.deletes.bytes + output.upserts.bytes > BUFFER_BYTES) {
      flush(output.deletes.bytes > output.upserts.bytes ? output.deletes : output.upserts);
    }
  }

  private void flush(Chunks chunks) throws IOException {
    DataWriter python = factory.python.createWriter(partition, task);
    try {
      python.writeAll(chunks.rows.iterator());
      chunks.messages.add(python.commit());
    } finally {
      python.close();
    }
    chunks.rows.clear();
    chunks.bytes = 0;
  }

  @Override
  public WriterCommitMessage commit() throws IOException {
    if (!output.deletes.rows.isEmpty()) {
      flush(output.deletes);
    }
    // Only a task's message tells Python the transaction and the query, which a statement without changes needs too.
    TaskContext context = TaskContext.get();
    boolean isNamed = context.getLocalProperty(Session.APP_ID) != null || context.getLocalProperty(Session.QUERY_ID) != null;
    if (!output.upserts.rows.isEmpty() || (partition == 0 && isNamed && output.deletes.messages.isEmpty())) {
      flush(output.upserts);
    }
    return output;
  }

  /** Maintenance removes the files of the chunks that a failed task has written. */
  @Override
  public void abort() {}

  @Override
  public void close() {}

  static final class Factory implements DeltaWriterFactory {
    final DataWriterFactory python;
    final JsonNode rules;

    Factory(DataWriterFactory python, JsonNode rules) {
      this.python = python;
      this.rules = rules;
    }

    @Override
    public DeltaWriter createWriter(int partition, long task) {
      if (!rules.has("row_id")) {
        return new EditWriter(this, partition, task);
      }
      return new ChangeWriter(this, partition, task);
    }
  }

  /** The rows of the next chunk, and Python's messages for the earlier ones. */
  static final class Chunks implements Serializable {
    final List rows = new ArrayList();
    final List messages = new ArrayList();
    long bytes;
  }

  static final class Output implements WriterCommitMessage {
    final Chunks deletes = new Chunks();
    final Chunks upserts = new Chunks();
  }
}
