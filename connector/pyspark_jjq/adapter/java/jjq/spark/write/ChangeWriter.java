package jjq.spark.write;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import jjq.spark.host.Call;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.catalyst.expressions.BoundReference;
import org.apache.spark.sql.catalyst.expressions.GenericInternalRow;
import org.apache.spark.sql.catalyst.expressions.JoinedRow;
import org.apache.spark.sql.catalyst.expressions.Literal;
import org.apache.spark.sql.catalyst.expressions.UnsafeProjection;
import org.apache.spark.sql.catalyst.util.GenericArrayData;
import org.apache.spark.sql.types.DataType;
import org.apache.spark.sql.types.DataTypes;
import org.apache.spark.sql.types.StructField;
import org.apache.spark.sql.types.StructType;

/** The changes to a keyed table. */
public final class ChangeWriter extends RowWriter {
  private static final int ADDED_COLUMNS =
      3; // _deleted, _headers, and whether the row is an insert
  // A row without headers has an empty array. Python restores the null unless the row's last column
  // is false.
  private static final GenericArrayData NO_HEADERS = new GenericArrayData(new Object[0]);

  private final StructField[] fields;
  private final int[] rowId;
  private final UnsafeProjection toDelete;
  private final UnsafeProjection toUpdate;
  private final UnsafeProjection toUpdateWithHeaders;
  private final UnsafeProjection toInsert;
  private final JoinedRow withHeaders = new JoinedRow();
  private final UnsafeProjection oldKey;
  private final UnsafeProjection newKey;

  ChangeWriter(RowWriter.Factory factory, int partition) {
    super(factory, partition);
    StructType schema = Call.schema(factory.rules.get("columns"));
    fields = schema.fields();
    toDelete = UnsafeProjection.create(schema);
    toUpdate = toUpsert(null);
    toUpdateWithHeaders = toUpsert(Boolean.FALSE);
    toInsert = toUpsert(Boolean.TRUE);
    rowId = rowId(factory.rules);
    List<Object> inId = new ArrayList<Object>();
    List<Object> inRow = new ArrayList<Object>();
    for (int i = 0; i < factory.rules.get("key_length").asInt(); i++) {
      inId.add(new BoundReference(i, fields[rowId[i]].dataType(), true));
      inRow.add(new BoundReference(rowId[i], fields[rowId[i]].dataType(), true));
    }
    oldKey = projection(inId);
    newKey = projection(inRow);
  }

  /**
   * A row with headers comes after them. Spark's rows go on with metadata columns if the statement
   * names one.
   */
  private UnsafeProjection toUpsert(Boolean lastColumn) {
    boolean hasHeaders = Boolean.FALSE.equals(lastColumn);
    List<Object> columns = new ArrayList<Object>();
    for (int i = 0; i < fields.length - ADDED_COLUMNS; i++) {
      columns.add(new BoundReference(hasHeaders ? i + 1 : i, fields[i].dataType(), true));
    }
    DataType headers = fields[fields.length - 2].dataType();
    columns.add(Literal.FalseLiteral());
    columns.add(
        hasHeaders
            ? (Object) new BoundReference(0, headers, true)
            : (Object) new Literal(NO_HEADERS, headers));
    columns.add(new Literal(lastColumn, DataTypes.BooleanType));
    return projection(columns);
  }

  public static int[] rowId(JsonNode rules) {
    return (int[]) (Object) Call.JSON.convertValue(rules.get("row_id"), int[].class);
  }

  @Override
  public void delete(Object metadata, Object id) throws IOException {
    Object[] values = new Object[fields.length];
    for (int i = 0; i < rowId.length; i++) {
      values[rowId[i]] = ((InternalRow) id).get(i, fields[rowId[i]].dataType());
    }
    values[fields.length - ADDED_COLUMNS] = Boolean.TRUE;
    values[fields.length - 2] = NO_HEADERS;
    deletes.write(toDelete.apply((InternalRow) new GenericInternalRow(values)));
  }

  @Override
  public void update(Object metadata, Object id, Object row) throws IOException {
    if (!oldKey.apply((InternalRow) id).equals(newKey.apply((InternalRow) row))) {
      throw new IllegalArgumentException(factory.rules.get("changed_key_error").asText());
    }
    if (((InternalRow) metadata).isNullAt(0)) {
      upserts.write(toUpdate.apply((InternalRow) row));
    } else {
      InternalRow joined = withHeaders.apply((InternalRow) metadata, (InternalRow) row);
      upserts.write(toUpdateWithHeaders.apply(joined));
    }
  }

  @Override
  public void insert(Object row) throws IOException {
    upserts.write(toInsert.apply((InternalRow) row));
  }
}
