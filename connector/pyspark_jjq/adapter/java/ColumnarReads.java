package jjq.spark;

import java.io.IOException;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.connector.metric.CustomTaskMetric;
import org.apache.spark.sql.connector.read.InputPartition;
import org.apache.spark.sql.connector.read.PartitionReader;
import org.apache.spark.sql.connector.read.PartitionReaderFactory;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.vectorized.ColumnVector;
import org.apache.spark.sql.vectorized.ColumnarBatch;

/** Presents each row from columnar.py as a batch of columns. It allocates no buffers, so it has none to release. */
final class ColumnarReads implements PartitionReaderFactory {
  private static final long serialVersionUID = 1L;

  private final PartitionReaderFactory messages;
  private final StructType schema;
  private final int[] selected;

  ColumnarReads(PartitionReaderFactory messages, StructType schema) {
    this(messages, schema, schema);
  }

  /** The messages begin with the columns of `schema`, of which Spark gets the `wanted` ones. */
  ColumnarReads(PartitionReaderFactory messages, StructType schema, StructType wanted) {
    selected = new int[wanted.length()];
    for (int i = 0; i < selected.length; i++) {
      selected[i] = schema.fieldIndex(wanted.fields()[i].name());
    }
    this.messages = messages;
    this.schema = schema;
  }

  @Override
  public boolean supportColumnarReads(InputPartition task) {
    return true;
  }

  @Override
  public PartitionReader<InternalRow> createReader(InputPartition task) {
    throw new UnsupportedOperationException("this scan returns columns; set " + TopicScan.COLUMNAR + " to false");
  }

  @Override
  @SuppressWarnings("unchecked") // Janino has no generics, so Reader returns Object
  public PartitionReader<ColumnarBatch> createColumnarReader(InputPartition task) {
    PartitionReader<?> reader = new Reader(messages.createReader(task), schema, selected);
    return (PartitionReader<ColumnarBatch>) reader;
  }

  private static final class Reader implements PartitionReader<Object> {
    private final PartitionReader<?> rows;
    private final StructType schema;
    private final int[] selected;
    private ColumnarBatch batch;

    Reader(PartitionReader<?> rows, StructType schema, int[] selected) {
      this.selected = selected;
      this.rows = rows;
      this.schema = schema;
    }

    @Override
    public boolean next() throws IOException {
      // Unlike getBinary, getUTF8String does not copy. The batch is valid until the next row, as Spark expects.
      batch = rows.next() ? select(MessageVector.batch(((InternalRow) rows.get()).getUTF8String(0).getByteBuffer(), schema)) : null;
      return batch != null;
    }

    private ColumnarBatch select(ColumnarBatch all) {
      ColumnVector[] columns = new ColumnVector[selected.length];
      for (int i = 0; i < columns.length; i++) {
        columns[i] = all.column(selected[i]);
      }
      return new ColumnarBatch(columns, all.numRows());
    }

    @Override
    public Object get() {
      return batch;
    }

    @Override
    public CustomTaskMetric[] currentMetricsValues() {
      return rows.currentMetricsValues();
    }

    @Override
    public void close() throws IOException {
      rows.close();
    }
  }
}
