package jjq.spark;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import org.apache.spark.sql.connector.expressions.Expressions;
import org.apache.spark.sql.connector.expressions.NamedReference;
import org.apache.spark.sql.connector.read.ScanBuilder;
import org.apache.spark.sql.connector.write.BatchWrite;
import org.apache.spark.sql.connector.write.DeltaBatchWrite;
import org.apache.spark.sql.connector.write.DeltaWrite;
import org.apache.spark.sql.connector.write.DeltaWriteBuilder;
import org.apache.spark.sql.connector.write.DeltaWriterFactory;
import org.apache.spark.sql.connector.write.LogicalWriteInfo;
import org.apache.spark.sql.connector.write.PhysicalWriteInfo;
import org.apache.spark.sql.connector.write.RowLevelOperation;
import org.apache.spark.sql.connector.write.RowLevelOperationBuilder;
import org.apache.spark.sql.connector.write.SupportsDelta;
import org.apache.spark.sql.connector.write.WriterCommitMessage;
import org.apache.spark.sql.util.CaseInsensitiveStringMap;

/** DELETE, UPDATE or MERGE, as one write of the table's columns and those that ChangeWriter adds. */
final class RowChanges implements SupportsDelta, RowLevelOperationBuilder {
  private final TopicTable table;
  private final RowLevelOperation.Command command;
  private final JsonNode rules;

  RowChanges(TopicTable table, RowLevelOperation.Command command, JsonNode rules) {
    this.table = table;
    this.command = command;
    this.rules = rules;
  }

  @Override
  public RowLevelOperation build() {
    return this;
  }

  @Override
  public RowLevelOperation.Command command() {
    return command;
  }

  /** The columns that a delete carries: the key, and then any sequence column. */
  @Override
  public NamedReference[] rowId() {
    int[] positions = ChangeWriter.rowId(rules);
    NamedReference[] columns = new NamedReference[positions.length];
    for (int i = 0; i < columns.length; i++) {
      String name = table.schema().fields()[positions[i]].name();
      columns[i] = Expressions.column("`" + name.replace("`", "``") + "`");
    }
    return columns;
  }

  @Override
  public NamedReference[] requiredMetadataAttributes() {
    boolean updates = command != RowLevelOperation.Command.DELETE;
    return updates ? new NamedReference[] {Expressions.column("_headers")} : new NamedReference[0];
  }

  @Override
  public ScanBuilder newScanBuilder(CaseInsensitiveStringMap options) {
    return ((TopicScanBuilder) table.newScanBuilder(options)).withoutRuntimeFilters();
  }

  @Override
  public DeltaWriteBuilder newWriteBuilder(LogicalWriteInfo info) {
    if (command == RowLevelOperation.Command.MERGE && info.schema().length() > table.schema().length()) {
      throw Call.refuse("metadata"); // Spark would fail with an internal error
    }
    ObjectNode arguments = table.arguments(info.options()).put("changes_rows", true).put("command", command.name());
    return new Builder(new TopicWrite(table, arguments, info.queryId(), Call.schema(rules.get("columns"))), rules);
  }

  private static final class Builder implements DeltaWriteBuilder, DeltaWrite {
    private final TopicWrite write;
    private final JsonNode rules;

    Builder(TopicWrite write, JsonNode rules) {
      this.write = write;
      this.rules = rules;
    }

    @Override public DeltaWrite build() { return this; }
    @Override public DeltaBatchWrite toBatch() { return new Job(write.toBatch(), rules); }
    @Override public String toString() { return write.toString(); }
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
      return new ChangeWriter.Factory(python.createBatchWriterFactory(info), rules);
    }

    @Override public void commit(WriterCommitMessage[] messages) { python.commit(ChangeWriter.inOrder(messages)); }
    @Override public void abort(WriterCommitMessage[] messages) { python.abort(ChangeWriter.inOrder(messages)); }
  }
}
