package jjq.spark.catalog;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import jjq.spark.host.Call;
import jjq.spark.internals.AnalysisSettings;
import jjq.spark.read.TopicScanBuilder;
import jjq.spark.write.ChangeWriter;
import jjq.spark.write.RowChangesWrite;
import jjq.spark.write.TopicWrite;
import org.apache.spark.sql.connector.expressions.Expressions;
import org.apache.spark.sql.connector.expressions.NamedReference;
import org.apache.spark.sql.connector.read.ScanBuilder;
import org.apache.spark.sql.connector.write.DeltaWriteBuilder;
import org.apache.spark.sql.connector.write.LogicalWriteInfo;
import org.apache.spark.sql.connector.write.RowLevelOperation;
import org.apache.spark.sql.connector.write.RowLevelOperationBuilder;
import org.apache.spark.sql.connector.write.SupportsDelta;
import org.apache.spark.sql.util.CaseInsensitiveStringMap;

/** DELETE, UPDATE or MERGE, as one write of the table's columns and those that a RowWriter adds. */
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
    if (command == RowLevelOperation.Command.MERGE) {
      AnalysisSettings.disableGroupFilter();
    }
    return this;
  }

  @Override
  public RowLevelOperation.Command command() {
    return command;
  }

  /**
   * The columns that a delete carries: the key, and then any sequence column. Without a key, the
   * record's position.
   */
  @Override
  public NamedReference[] rowId() {
    if (!rules.has("row_id")) {
      return new NamedReference[] {Expressions.column("_partition"), Expressions.column("_offset")};
    }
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
    boolean updates = command != RowLevelOperation.Command.DELETE && rules.has("row_id");
    return updates ? new NamedReference[] {Expressions.column("_headers")} : new NamedReference[0];
  }

  @Override
  public ScanBuilder newScanBuilder(CaseInsensitiveStringMap options) {
    return ((TopicScanBuilder) table.newScanBuilder(options)).withoutRuntimeFilters();
  }

  @Override
  public DeltaWriteBuilder newWriteBuilder(LogicalWriteInfo info) {
    if (command == RowLevelOperation.Command.MERGE
        && info.schema().length() > table.schema().length()) {
      throw Call.refuse("metadata"); // Spark would fail with an internal error
    }
    ObjectNode arguments =
        table.arguments(info.options()).put("changes_rows", true).put("command", command.name());
    if (!rules.has("row_id")) {
      arguments.put("edits_rows", true);
    }
    TopicWrite write =
        new TopicWrite(table, table.topic(), arguments, Call.schema(rules.get("columns")));
    return new RowChangesWrite(write, rules, command == RowLevelOperation.Command.MERGE);
  }
}
