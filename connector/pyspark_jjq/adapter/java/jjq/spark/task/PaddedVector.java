package jjq.spark.task;

import org.apache.spark.sql.execution.vectorized.ConstantColumnVector;
import org.apache.spark.sql.types.DataType;
import org.apache.spark.sql.types.DataTypes;
import org.apache.spark.sql.types.StructField;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.vectorized.ColumnVector;
import org.apache.spark.sql.vectorized.ColumnarBatch;

/**
 * A struct with nulls for the fields that were not read. Spark expects all columns of a stream,
 * including those that UsedColumns has ruled out.
 */
public final class PaddedVector extends ConstantColumnVector {
  private final ColumnVector read; // null if nothing was read
  private final ColumnVector[] fields;

  /** Returns the `wanted` columns of a batch with the schema `sent`. */
  public static ColumnarBatch select(ColumnarBatch batch, StructType sent, StructType wanted) {
    ColumnVector[] columns = new ColumnVector[sent.length()];
    for (int i = 0; i < columns.length; i++) {
      columns[i] = batch.column(i);
    }
    return new ColumnarBatch(select(columns, sent, wanted), batch.numRows());
  }

  private static ColumnVector[] select(ColumnVector[] columns, StructType sent, StructType wanted) {
    ColumnVector[] selected = new ColumnVector[wanted.length()];
    for (int i = 0; i < selected.length; i++) {
      StructField field = wanted.fields()[i];
      int index = sent.getFieldIndex(field.name()).isDefined() ? sent.fieldIndex(field.name()) : -1;
      selected[i] =
          index < 0
              ? new PaddedVector(null, null)
              : padded(columns[index], sent.fields()[index].dataType(), field.dataType());
    }
    return selected;
  }

  private static ColumnVector padded(ColumnVector column, DataType sent, DataType wanted) {
    if (!(sent instanceof StructType && wanted instanceof StructType) || sent.equals(wanted)) {
      return column;
    }
    ColumnVector[] children = new ColumnVector[((StructType) sent).length()];
    for (int i = 0; i < children.length; i++) {
      children[i] = column.getChild(i);
    }
    return new PaddedVector(
        column, select(children, (StructType) sent, (StructType) wanted), wanted);
  }

  private PaddedVector(ColumnVector read, ColumnVector[] fields) {
    this(read, fields, DataTypes.NullType);
  }

  private PaddedVector(ColumnVector read, ColumnVector[] fields, DataType kind) {
    super(0, DataTypes.NullType);
    type = kind;
    this.read = read;
    this.fields = fields;
  }

  @Override
  public void close() {}

  @Override
  public boolean hasNull() {
    return read == null || read.hasNull();
  }

  @Override
  public boolean isNullAt(int row) {
    return read == null || read.isNullAt(row);
  }

  @Override
  public ColumnVector getChild(int number) {
    return fields[number];
  }
}
