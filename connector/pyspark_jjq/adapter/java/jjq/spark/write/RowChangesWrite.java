package jjq.spark.write;

import com.fasterxml.jackson.databind.JsonNode;
import org.apache.spark.sql.connector.distributions.Distribution;
import org.apache.spark.sql.connector.distributions.Distributions;
import org.apache.spark.sql.connector.expressions.Expression;
import org.apache.spark.sql.connector.expressions.Expressions;
import org.apache.spark.sql.connector.expressions.SortDirection;
import org.apache.spark.sql.connector.expressions.SortOrder;
import org.apache.spark.sql.connector.write.BatchWrite;
import org.apache.spark.sql.connector.write.DeltaBatchWrite;
import org.apache.spark.sql.connector.write.DeltaWrite;
import org.apache.spark.sql.connector.write.DeltaWriteBuilder;
import org.apache.spark.sql.connector.write.DeltaWriterFactory;
import org.apache.spark.sql.connector.write.PhysicalWriteInfo;
import org.apache.spark.sql.connector.write.RequiresDistributionAndOrdering;
import org.apache.spark.sql.connector.write.WriterCommitMessage;

/** The write of a DELETE, UPDATE or MERGE. */
public final class RowChangesWrite
    implements DeltaWriteBuilder, DeltaWrite, RequiresDistributionAndOrdering {
  public final TopicWrite write;
  public final boolean isMerge;
  private final JsonNode rules;

  public RowChangesWrite(TopicWrite write, JsonNode rules, boolean isMerge) {
    this.write = write;
    this.isMerge = isMerge;
    this.rules = rules;
  }

  @Override
  public DeltaWrite build() {
    return this;
  }

  @Override
  public DeltaBatchWrite toBatch() {
    return new Job(write.toBatch(), rules);
  }

  @Override
  public String toString() {
    return write.toString();
  }

  /**
   * Without a key, the commit merges each partition with its edits, which one task must therefore
   * write in order.
   */
  @Override
  public Distribution requiredDistribution() {
    if (rules.has("row_id")) {
      return Distributions.unspecified();
    }
    return Distributions.clustered(new Expression[] {Expressions.column("_partition")});
  }

  @Override
  public SortOrder[] requiredOrdering() {
    return rules.has("row_id")
        ? new SortOrder[0]
        : new SortOrder[] {ascending("_partition"), ascending("_offset")};
  }

  private static SortOrder ascending(String column) {
    return Expressions.sort(Expressions.column(column), SortDirection.ASCENDING);
  }

  private static final class Job implements DeltaBatchWrite {
    private final BatchWrite python;
    private final JsonNode rules;

    Job(BatchWrite python, JsonNode rules) {
      this.python = python;
      this.rules = rules;
    }

    @Override
    public DeltaWriterFactory createBatchWriterFactory(PhysicalWriteInfo info) {
      return new RowWriter.Factory(python.createBatchWriterFactory(info), rules);
    }

    @Override
    public void commit(WriterCommitMessage[] messages) {
      python.commit(RowWriter.inOrder(messages));
    }

    @Override
    public void abort(WriterCommitMessage[] messages) {
      python.abort(RowWriter.inOrder(messages));
    }
  }
}
