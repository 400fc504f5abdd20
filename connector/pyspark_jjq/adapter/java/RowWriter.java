package jjq.spark;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import org.apache.spark.TaskContext;
import org.apache.spark.sql.catalyst.expressions.UnsafeProjection;
import org.apache.spark.sql.connector.write.DataWriterFactory;
import org.apache.spark.sql.connector.write.DeltaWriter;
import org.apache.spark.sql.connector.write.DeltaWriterFactory;
import org.apache.spark.sql.connector.write.WriterCommitMessage;
import scala.jdk.javaapi.CollectionConverters;

/** One task of DELETE, UPDATE or MERGE. It writes the deletes of a keyed table apart from its other rows. */
@SuppressWarnings({"rawtypes", "unchecked", "serial"}) // Janino generates no bridge methods for type arguments
abstract class RowWriter implements DeltaWriter {
  final Factory factory;
  final TaskWriter deletes;
  final TaskWriter upserts;
  private final int partition;

  RowWriter(Factory factory, int partition) {
    this.factory = factory;
    this.partition = partition;
    deletes = new TaskWriter(factory.tasks, partition);
    upserts = new TaskWriter(factory.tasks, partition);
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
        all.addAll(0, ((Output) each).deletes);
        all.addAll(((Output) each).upserts);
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

  @Override
  public WriterCommitMessage commit() throws IOException {
    Output output = new Output();
    if (deletes.hasRows()) {
      output.deletes.add(deletes.commit());
    }
    // Only a task's message tells Python the transaction and the query, which a statement without changes needs too.
    TaskContext context = TaskContext.get();
    boolean isNamed = context.getLocalProperty(Session.APP_ID) != null || context.getLocalProperty(Session.QUERY_ID) != null;
    if (upserts.hasRows() || (partition == 0 && isNamed && !deletes.hasRows())) {
      output.upserts.add(upserts.commit());
    }
    return output;
  }

  @Override
  public void abort() {}

  @Override
  public void close() {
    deletes.close();
    upserts.close();
  }

  static final class Factory implements DeltaWriterFactory {
    final TaskWriter.Factory tasks;
    final JsonNode rules;

    Factory(DataWriterFactory tasks, JsonNode rules) {
      this.tasks = (TaskWriter.Factory) tasks;
      this.rules = rules;
    }

    @Override
    public DeltaWriter createWriter(int partition, long task) {
      if (!rules.has("row_id")) {
        return new EditWriter(this, partition);
      }
      return new ChangeWriter(this, partition);
    }
  }

  /** Each list has at most one of Python's messages. */
  static final class Output implements WriterCommitMessage {
    final List deletes = new ArrayList();
    final List upserts = new ArrayList();
  }
}
