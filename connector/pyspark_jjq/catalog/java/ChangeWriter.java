package jjq.spark;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.io.Serializable;
import java.util.ArrayList;
import java.util.List;
import org.apache.spark.TaskContext;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.catalyst.expressions.BoundReference;
import org.apache.spark.sql.catalyst.expressions.GenericInternalRow;
import org.apache.spark.sql.catalyst.expressions.JoinedRow;
import org.apache.spark.sql.catalyst.expressions.Literal;
import org.apache.spark.sql.catalyst.expressions.UnsafeProjection;
import org.apache.spark.sql.catalyst.expressions.UnsafeRow;
import org.apache.spark.sql.catalyst.util.GenericArrayData;
import org.apache.spark.sql.connector.write.DataWriter;
import org.apache.spark.sql.connector.write.DataWriterFactory;
import org.apache.spark.sql.connector.write.DeltaWriter;
import org.apache.spark.sql.connector.write.DeltaWriterFactory;
import org.apache.spark.sql.connector.write.WriterCommitMessage;
import org.apache.spark.sql.types.DataType;
import org.apache.spark.sql.types.DataTypes;
import org.apache.spark.sql.types.StructField;
import org.apache.spark.sql.types.StructType;
import scala.jdk.javaapi.CollectionConverters;

/**
 * One task of DELETE, UPDATE or MERGE. Spark pushes rows while Python's writer pulls them, so the task collects them in
 * chunks of limited size, and runs a Python writer for each.
 */
@SuppressWarnings({"rawtypes", "unchecked", "serial"}) // Janino generates no bridge methods for type arguments
final class ChangeWriter implements DeltaWriter {
  private static final long BUFFER_BYTES = 32L << 20;
  private static final int ROW_OVERHEAD_BYTES = 64;
  private static final int ADDED_COLUMNS = 3; // _deleted, _headers, and whether the row is an insert
  // Spark's Arrow writer takes quadratic time for a run of null arrays, so a row without headers has an empty array.
  // Python restores the null unless the row's last column is false.
  private static final GenericArrayData NO_HEADERS = new GenericArrayData(new Object[0]);

  private final Factory factory;
  private final int partition;
  private final long task;
  private final StructField[] fields;
  private final int[] rowId;
  private final UnsafeProjection toDelete;
  private final UnsafeProjection toUpdate;
  private final UnsafeProjection toUpdateWithHeaders;
  private final UnsafeProjection toInsert;
  private final JoinedRow withHeaders = new JoinedRow();
  private final UnsafeProjection oldKey;
  private final UnsafeProjection newKey;
  private final Output output = new Output();

  ChangeWriter(Factory factory, int partition, long task) {
    this.factory = factory;
    this.partition = partition;
    this.task = task;
    StructType schema = Call.schema(factory.rules.get("columns"));
    fields = schema.fields();
    toDelete = UnsafeProjection.create(schema);
    toUpdate = toUpsert(null);
    toUpdateWithHeaders = toUpsert(Boolean.FALSE);
    toInsert = toUpsert(Boolean.TRUE);
    rowId = rowId(factory.rules);
    List inId = new ArrayList();
    List inRow = new ArrayList();
    for (int i = 0; i < factory.rules.get("key_length").asInt(); i++) {
      inId.add(new BoundReference(i, fields[rowId[i]].dataType(), true));
      inRow.add(new BoundReference(rowId[i], fields[rowId[i]].dataType(), true));
    }
    oldKey = projection(inId);
    newKey = projection(inRow);
  }

  /** A row with headers comes after them. Spark's rows go on with metadata columns if the statement names one. */
  private UnsafeProjection toUpsert(Boolean lastColumn) {
    boolean hasHeaders = Boolean.FALSE.equals(lastColumn);
    List columns = new ArrayList();
    for (int i = 0; i < fields.length - ADDED_COLUMNS; i++) {
      columns.add(new BoundReference(hasHeaders ? i + 1 : i, fields[i].dataType(), true));
    }
    DataType headers = fields[fields.length - 2].dataType();
    columns.add(Literal.FalseLiteral());
    columns.add(hasHeaders ? (Object) new BoundReference(0, headers, true) : (Object) new Literal(NO_HEADERS, headers));
    columns.add(new Literal(lastColumn, DataTypes.BooleanType));
    return projection(columns);
  }

  private static UnsafeProjection projection(List columns) {
    return UnsafeProjection.create(CollectionConverters.asScala(columns).toList());
  }

  static int[] rowId(JsonNode rules) {
    return (int[]) (Object) Call.JSON.convertValue(rules.get("row_id"), int[].class);
  }

  /** Python's messages of all tasks. Deletes come first, because a MERGE may delete a key's row and insert another. */
  static WriterCommitMessage[] inOrder(WriterCommitMessage[] outputs) {
    List all = new ArrayList();
    for (WriterCommitMessage each : outputs) {
      if (each != null) {
        all.addAll(0, ((Output) each).deletes.messages);
        all.addAll(((Output) each).upserts.messages);
      }
    }
    return (WriterCommitMessage[]) all.toArray(new WriterCommitMessage[0]);
  }

  @Override
  public void delete(Object metadata, Object id) throws IOException {
    Object[] values = new Object[fields.length];
    for (int i = 0; i < rowId.length; i++) {
      values[rowId[i]] = ((InternalRow) id).get(i, fields[rowId[i]].dataType());
    }
    values[fields.length - ADDED_COLUMNS] = Boolean.TRUE;
    values[fields.length - 2] = NO_HEADERS;
    add(output.deletes, toDelete.apply((InternalRow) new GenericInternalRow(values)));
  }

  @Override
  public void update(Object metadata, Object id, Object row) throws IOException {
    if (!oldKey.apply((InternalRow) id).equals(newKey.apply((InternalRow) row))) {
      throw new IllegalArgumentException(factory.rules.get("changed_key_error").asText());
    }
    if (((InternalRow) metadata).isNullAt(0)) {
      add(output.upserts, toUpdate.apply((InternalRow) row));
    } else {
      InternalRow joined = withHeaders.apply((InternalRow) metadata, (InternalRow) row);
      add(output.upserts, toUpdateWithHeaders.apply(joined));
    }
  }

  @Override
  public void insert(Object row) throws IOException {
    add(output.upserts, toInsert.apply((InternalRow) row));
  }

  @Override
  public void write(Object row) throws IOException {
    insert(row);
  }

  private void add(Chunks chunks, UnsafeRow packed) throws IOException {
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
