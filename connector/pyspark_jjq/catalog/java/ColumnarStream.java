package jjq.spark;

import org.apache.spark.sql.connector.read.InputPartition;
import org.apache.spark.sql.connector.read.PartitionReaderFactory;
import org.apache.spark.sql.connector.read.streaming.AcceptsLatestSeenOffset;
import org.apache.spark.sql.connector.read.streaming.MicroBatchStream;
import org.apache.spark.sql.connector.read.streaming.Offset;
import org.apache.spark.sql.connector.read.streaming.ReadLimit;
import org.apache.spark.sql.connector.read.streaming.SupportsTriggerAvailableNow;
import org.apache.spark.sql.types.StructType;

/** A Python stream with columnar reads. Offsets, and so checkpoints, are those of the Python stream. */
class ColumnarStream implements MicroBatchStream, AcceptsLatestSeenOffset {
  private final MicroBatchStream python;
  private final StructType schema;

  ColumnarStream(MicroBatchStream python, StructType schema) {
    this.python = python;
    this.schema = schema;
  }

  static MicroBatchStream of(MicroBatchStream python, StructType schema) {
    if (python instanceof SupportsTriggerAvailableNow) {
      return new Limited(python, schema);
    }
    return new ColumnarStream(python, schema);
  }

  @Override
  public PartitionReaderFactory createReaderFactory() {
    return new ColumnarReads(python.createReaderFactory(), schema);
  }

  @Override
  public void setLatestSeenOffset(Offset offset) {
    if (python instanceof AcceptsLatestSeenOffset) {
      ((AcceptsLatestSeenOffset) python).setLatestSeenOffset(offset);
    }
  }

  @Override public InputPartition[] planInputPartitions(Offset from, Offset to) { return python.planInputPartitions(from, to); }
  @Override public Offset initialOffset() { return python.initialOffset(); }
  @Override public Offset latestOffset() { return python.latestOffset(); }
  @Override public Offset deserializeOffset(String json) { return python.deserializeOffset(json); }
  @Override public void commit(Offset end) { python.commit(end); }
  @Override public void stop() { python.stop(); }
  @Override public String toString() { return python.toString(); }

  /** From Spark 4.2, a Python stream can limit its micro-batches. */
  private static final class Limited extends ColumnarStream implements SupportsTriggerAvailableNow {
    private final SupportsTriggerAvailableNow limits;

    Limited(MicroBatchStream python, StructType schema) {
      super(python, schema);
      limits = (SupportsTriggerAvailableNow) python;
    }

    @Override public void prepareForTriggerAvailableNow() { limits.prepareForTriggerAvailableNow(); }
    @Override public ReadLimit getDefaultReadLimit() { return limits.getDefaultReadLimit(); }
    @Override public Offset latestOffset(Offset start, ReadLimit limit) { return limits.latestOffset(start, limit); }
    @Override public Offset reportLatestOffset() { return limits.reportLatestOffset(); }
  }
}
