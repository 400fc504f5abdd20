package jjq.spark;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.Iterator;
import org.apache.spark.TaskContext;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.catalyst.expressions.UnsafeProjection;
import org.apache.spark.sql.catalyst.expressions.UnsafeRow;
import org.apache.spark.sql.connector.metric.CustomTaskMetric;
import org.apache.spark.sql.connector.write.DataWriter;
import org.apache.spark.sql.connector.write.DataWriterFactory;
import org.apache.spark.sql.connector.write.WriterCommitMessage;
import org.apache.spark.sql.connector.write.streaming.StreamingDataWriterFactory;
import org.apache.spark.sql.internal.ReadOnlySQLConf;
import org.apache.spark.sql.internal.SQLConf;
import org.apache.spark.sql.types.ArrayType;
import org.apache.spark.sql.types.DataType;
import org.apache.spark.sql.types.MapType;
import org.apache.spark.sql.types.StructField;
import org.apache.spark.sql.types.StructType;
import scala.runtime.AbstractFunction0;

/**
 * Python's write tasks, with a cheaper limit on the bytes of an Arrow batch. Spark measures the whole batch after every
 * row, which takes quadratic time for a run of null arrays or maps. These tasks add up the sizes of the rows instead.
 */
@SuppressWarnings({"rawtypes", "unchecked", "serial"}) // Janino generates no bridge methods for type arguments
final class SizedBatches implements DataWriterFactory, StreamingDataWriterFactory {
  private final DataWriterFactory python;
  private final StructType schema;

  SizedBatches(DataWriterFactory python, StructType schema) {
    this.python = python;
    this.schema = schema;
  }

  @Override
  public DataWriter createWriter(int partition, long task) {
    DataWriter writer = python.createWriter(partition, task);
    return hasLists(schema) ? (DataWriter) new Writer(writer, schema) : writer;
  }

  @Override
  public DataWriter createWriter(int partition, long task, long batch) {
    return createWriter(partition, task);
  }

  private static boolean hasLists(DataType type) {
    boolean found = type instanceof ArrayType || type instanceof MapType;
    if (type instanceof StructType) {
      for (StructField field : ((StructType) type).fields()) {
        found |= hasLists(field.dataType());
      }
    }
    return found;
  }

  private static final class Writer implements DataWriter {
    private final DataWriter python;
    private final StructType schema;

    Writer(DataWriter python, StructType schema) {
      this.python = python;
      this.schema = schema;
    }

    @Override
    public void writeAll(Iterator source) {
      final Rows rows = new Rows(source, schema);
      final DataWriter writer = python;
      SQLConf.withExistingConf(new Unmeasured(rows), new AbstractFunction0() {
        @Override
        public Object apply() {
          try {
            writer.writeAll(rows);
            return null;
          } catch (IOException error) {
            throw new UncheckedIOException(error);
          }
        }
      });
      if (!rows.isExhausted) {
        throw Call.unsupported(new IllegalStateException("Spark has not written all rows"));
      }
    }

    @Override public void write(Object row) throws IOException { python.write(row); }
    @Override public WriterCommitMessage commit() throws IOException { return python.commit(); }
    @Override public void abort() throws IOException { python.abort(); }
    @Override public void close() throws IOException { python.close(); }
    @Override public CustomTaskMetric[] currentMetricsValues() { return python.currentMetricsValues(); }
  }

  /** Turns off the measuring for the writer, which starts first, but not for the operators that produce its rows. */
  private static final class Unmeasured extends ReadOnlySQLConf {
    private final Rows rows;

    Unmeasured(Rows rows) {
      super(TaskContext.get());
      this.rows = rows;
    }

    @Override
    public long arrowMaxBytesPerBatch() {
      return rows.isStarted ? rows.maxBytes : (long) Integer.MAX_VALUE;
    }
  }

  /** Spark ends a batch when hasNext is false, and asks again for the next batch. */
  private static final class Rows implements Iterator {
    final long maxBytes = SQLConf.get().arrowMaxBytesPerBatch();
    boolean isStarted;
    boolean isExhausted;
    private final Iterator source;
    private final StructType schema;
    private UnsafeProjection pack;
    private long bytes;

    Rows(Iterator source, StructType schema) {
      this.source = source;
      this.schema = schema;
    }

    @Override
    public boolean hasNext() {
      isStarted = true;
      if (bytes >= maxBytes) {
        bytes = 0;
        return false;
      }
      isExhausted = !source.hasNext();
      return !isExhausted;
    }

    @Override
    public Object next() {
      Object row = source.next();
      if (!(row instanceof UnsafeRow)) {
        pack = pack == null ? UnsafeProjection.create(schema) : pack;
        row = pack.apply((InternalRow) row);
      }
      bytes += ((UnsafeRow) row).getSizeInBytes();
      return row;
    }
  }
}
