package jjq.spark.task;

import java.math.BigDecimal;
import java.math.BigInteger;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.util.Arrays;
import java.util.Objects;
import org.apache.arrow.flatbuf.Message;
import org.apache.arrow.flatbuf.RecordBatch;
import org.apache.spark.sql.types.ArrayType;
import org.apache.spark.sql.types.BinaryType;
import org.apache.spark.sql.types.DataType;
import org.apache.spark.sql.types.Decimal;
import org.apache.spark.sql.types.MapType;
import org.apache.spark.sql.types.StringType;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.vectorized.ColumnVector;
import org.apache.spark.sql.vectorized.ColumnarArray;
import org.apache.spark.sql.vectorized.ColumnarBatch;
import org.apache.spark.sql.vectorized.ColumnarMap;
import org.apache.spark.unsafe.types.UTF8String;

/**
 * A column of an uncompressed Arrow IPC message on the heap. Spark's ArrowColumnVector would need a
 * copy outside the heap, and creates a BigDecimal for every decimal.
 */
public final class MessageVector extends ColumnVector {
  private static final int PREFIX_BYTES = 8; // a marker, and the length of the header
  private static final int DECIMAL_BYTES = 16;

  private final byte[] bytes;
  private final ByteBuffer numbers;
  private final int nulls;
  // The positions of the column's buffers in `bytes`. For a type of variable length, `values` has
  // the offsets.
  private final int validity;
  private final int values;
  private final int contents;
  private final ColumnVector[] children;

  /** Returns the first columns of a message, which must have the schema's types. */
  public static ColumnarBatch batch(ByteBuffer message, StructType schema) {
    Cursor cursor = new Cursor(message);
    return new ColumnarBatch(columns(schema, cursor), (int) cursor.header.length());
  }

  private static ColumnVector[] columns(StructType schema, Cursor cursor) {
    ColumnVector[] columns = new ColumnVector[schema.length()];
    for (int i = 0; i < columns.length; i++) {
      columns[i] = new MessageVector(schema.fields()[i].dataType(), cursor);
    }
    return columns;
  }

  private MessageVector(DataType kind, Cursor cursor) {
    super(kind);
    bytes = cursor.bytes;
    numbers = ByteBuffer.wrap(bytes).order(ByteOrder.LITTLE_ENDIAN);
    nulls = cursor.nextNullCount();
    validity = cursor.nextBuffer();
    values = kind instanceof StructType ? 0 : cursor.nextBuffer();
    contents = kind instanceof StringType || kind instanceof BinaryType ? cursor.nextBuffer() : 0;
    children = columns(childTypes(kind), cursor);
  }

  private static StructType childTypes(DataType kind) {
    StructType none = new StructType();
    if (kind instanceof ArrayType) {
      return none.add("element", ((ArrayType) kind).elementType());
    }
    if (kind instanceof MapType) {
      return none.add(
          "entry",
          none.add("key", ((MapType) kind).keyType()).add("value", ((MapType) kind).valueType()));
    }
    return kind instanceof StructType ? (StructType) kind : none;
  }

  private boolean bit(int buffer, int row) {
    return (bytes[buffer + (row >> 3)] & (1 << (row & 7))) != 0;
  }

  private int length(int row) {
    return getInt(row + 1) - getInt(row);
  }

  @Override
  public void close() {}

  @Override
  public boolean hasNull() {
    return nulls > 0;
  }

  @Override
  public int numNulls() {
    return nulls;
  }

  @Override
  public boolean isNullAt(int row) {
    return nulls > 0 && !bit(validity, row);
  }

  @Override
  public boolean getBoolean(int row) {
    return bit(values, row);
  }

  @Override
  public byte getByte(int row) {
    return bytes[values + row];
  }

  @Override
  public short getShort(int row) {
    return numbers.getShort(values + 2 * row);
  }

  @Override
  public int getInt(int row) {
    return numbers.getInt(values + 4 * row);
  }

  @Override
  public long getLong(int row) {
    return numbers.getLong(values + 8 * row);
  }

  @Override
  public float getFloat(int row) {
    return numbers.getFloat(values + 4 * row);
  }

  @Override
  public double getDouble(int row) {
    return numbers.getDouble(values + 8 * row);
  }

  @Override
  public ColumnVector getChild(int number) {
    return children[number];
  }

  @Override
  public Decimal getDecimal(int row, int precision, int scale) {
    if (isNullAt(row)) {
      return null;
    }
    long low = getLong(2 * row);
    if (precision <= Decimal.MAX_LONG_DIGITS()) {
      return Decimal.createUnsafe(low, precision, scale);
    }
    byte[] bigEndian =
        ByteBuffer.allocate(DECIMAL_BYTES).putLong(getLong(2 * row + 1)).putLong(low).array();
    return Decimal.apply(new BigDecimal(new BigInteger(bigEndian), scale), precision, scale);
  }

  @Override
  public UTF8String getUTF8String(int row) {
    if (isNullAt(row)) {
      return null;
    }
    int length = length(row);
    return UTF8String.fromBytes(
        bytes, Objects.checkFromIndexSize(contents + getInt(row), length, bytes.length), length);
  }

  @Override
  public byte[] getBinary(int row) {
    return isNullAt(row)
        ? null
        : Arrays.copyOfRange(bytes, contents + getInt(row), contents + getInt(row + 1));
  }

  @Override
  public ColumnarArray getArray(int row) {
    return isNullAt(row) ? null : new ColumnarArray(children[0], getInt(row), length(row));
  }

  @Override
  public ColumnarMap getMap(int row) {
    return isNullAt(row)
        ? null
        : new ColumnarMap(
            children[0].getChild(0), children[0].getChild(1), getInt(row), length(row));
  }

  /** Walks a message's arrays and buffers, which its header lists depth first. */
  private static final class Cursor {
    final byte[] bytes;
    final RecordBatch header = new RecordBatch();
    private final int body;
    private int node;
    private int buffer;

    Cursor(ByteBuffer message) {
      bytes = message.array();
      int start = message.arrayOffset() + message.position() + PREFIX_BYTES;
      int length = ByteBuffer.wrap(bytes).order(ByteOrder.LITTLE_ENDIAN).getInt(start - 4);
      Message.getRootAsMessage(ByteBuffer.wrap(bytes, start, length)).header(header);
      body = start + length;
    }

    int nextNullCount() {
      return (int) header.nodes(node++).nullCount();
    }

    int nextBuffer() {
      return body + (int) header.buffers(buffer++).offset();
    }
  }
}
