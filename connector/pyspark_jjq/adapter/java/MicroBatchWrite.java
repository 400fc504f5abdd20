package jjq.spark;

import org.apache.spark.sql.connector.write.DataWriterFactory;
import org.apache.spark.sql.connector.write.PhysicalWriteInfo;
import org.apache.spark.sql.connector.write.WriterCommitMessage;
import org.apache.spark.sql.connector.write.streaming.StreamingDataWriterFactory;
import org.apache.spark.sql.connector.write.streaming.StreamingWrite;
import org.apache.spark.sql.types.StructType;

/** Python's write of one micro-batch, within the driver's limit on concurrent calls. */
final class MicroBatchWrite implements StreamingWrite {
  private final BaseTable table;
  private final String topic;
  private final StreamingWrite python;
  private final StructType schema;

  MicroBatchWrite(BaseTable table, String topic, StreamingWrite python, StructType schema) {
    this.table = table;
    this.topic = topic;
    this.python = python;
    this.schema = schema;
  }

  @Override
  public StreamingDataWriterFactory createStreamingWriterFactory(PhysicalWriteInfo info) {
    StreamingDataWriterFactory tasks = null;
    CallLimit.PLAN_WRITE.enter();
    try {
      tasks = python.createStreamingWriterFactory(info);
    } finally {
      CallLimit.PLAN_WRITE.leave();
    }
    return new SizedBatches((DataWriterFactory) tasks, schema);
  }

  @Override
  public void commit(long batch, WriterCommitMessage[] messages) {
    CallLimit.COMMIT.enter();
    try {
      python.commit(batch, messages);
    } finally {
      CallLimit.COMMIT.leave();
    }
    table.hasStreamed = true;
    Plans.refreshCaches(topic);
  }

  @Override
  public void abort(long batch, WriterCommitMessage[] messages) {
    python.abort(batch, messages);
  }
}
