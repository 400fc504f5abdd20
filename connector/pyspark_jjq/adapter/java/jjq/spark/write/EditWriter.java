package jjq.spark.write;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import jjq.spark.host.Call;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.catalyst.expressions.BoundReference;
import org.apache.spark.sql.catalyst.expressions.JoinedRow;
import org.apache.spark.sql.catalyst.expressions.Literal;
import org.apache.spark.sql.catalyst.expressions.UnsafeProjection;
import org.apache.spark.sql.types.DataType;
import org.apache.spark.sql.types.StructField;

/**
 * The changes to a table without a key, in their order. Each row ends with the EDIT_COLUMNS of
 * write/edits.py.
 */
final class EditWriter extends RowWriter {
  private static final int ID_COLUMNS = 2;

  private final StructField[] fields;
  private final UnsafeProjection toDelete;
  private final UnsafeProjection toUpdate;
  private final UnsafeProjection toInsert;
  private final JoinedRow withId = new JoinedRow();
  private int deletedPartition = -1;
  private long deletedOffset;

  EditWriter(RowWriter.Factory factory, int partition) {
    super(factory, partition);
    fields = Call.schema(factory.rules.get("columns")).fields();
    toDelete = toEdit(true, false);
    toUpdate = toEdit(true, true);
    toInsert = toEdit(false, true);
  }

  /** The input is a row's ID, its values, or both in that order. */
  private UnsafeProjection toEdit(boolean hasId, boolean hasValues) {
    int values = fields.length - ID_COLUMNS - 1;
    List<Object> columns = new ArrayList<Object>();
    for (int i = 0; i < values; i++) {
      columns.add(column(hasValues, hasId ? ID_COLUMNS + i : i, fields[i].dataType()));
    }
    for (int i = 0; i < ID_COLUMNS; i++) {
      columns.add(column(hasId, i, fields[values + i].dataType()));
    }
    columns.add(hasValues ? Literal.FalseLiteral() : Literal.TrueLiteral());
    return RowWriter.projection(columns);
  }

  private static Object column(boolean isGiven, int position, DataType type) {
    return isGiven
        ? (Object) new BoundReference(position, type, true)
        : (Object) new Literal(null, type);
  }

  @Override
  public void delete(Object metadata, Object id) throws IOException {
    InternalRow position = (InternalRow) id;
    // A MERGE whose only action on a match is DELETE may match a row several times.
    if (position.getInt(0) != deletedPartition || position.getLong(1) != deletedOffset) {
      deletedPartition = position.getInt(0);
      deletedOffset = position.getLong(1);
      upserts.write(toDelete.apply(position));
    }
  }

  @Override
  public void update(Object metadata, Object id, Object row) throws IOException {
    InternalRow joined = withId.apply((InternalRow) id, (InternalRow) row);
    upserts.write(toUpdate.apply(joined));
  }

  @Override
  public void insert(Object row) throws IOException {
    upserts.write(toInsert.apply((InternalRow) row));
  }
}
