package jjq.spark.catalog;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Arrays;
import java.util.HashSet;
import java.util.Map;
import java.util.Set;
import jjq.spark.host.Call;
import jjq.spark.internals.CallStack;
import jjq.spark.table.CachedQueries;
import jjq.spark.write.Session;
import jjq.spark.write.TopicWrite;
import org.apache.spark.sql.catalyst.analysis.TableAlreadyExistsException;
import org.apache.spark.sql.connector.catalog.Identifier;
import org.apache.spark.sql.connector.catalog.StagedTable;
import org.apache.spark.sql.connector.catalog.SupportsWrite;
import org.apache.spark.sql.connector.catalog.TableCapability;
import org.apache.spark.sql.connector.expressions.Transform;
import org.apache.spark.sql.connector.write.LogicalWriteInfo;
import org.apache.spark.sql.connector.write.WriteBuilder;
import org.apache.spark.sql.types.StructType;

/**
 * A table to create or replace. With a query, it waits for the write, whose options may declare a
 * key.
 */
public final class NewTable implements StagedTable, SupportsWrite {
  /**
   * The table that saveAsTable has loaded to overwrite it. Spark then calls the same method as for
   * CREATE OR REPLACE.
   */
  public static final ThreadLocal<Identifier> OVERWRITTEN = new ThreadLocal<Identifier>();

  private final Identifier id;
  private final ObjectNode arguments;
  private final StructType schema;
  private JsonNode prepared;

  public NewTable(
      Identifier id,
      ObjectNode arguments,
      StructType schema,
      Transform[] partitioning,
      Map<String, String> properties) {
    this.id = id;
    this.schema = schema;
    this.arguments = Session.describe(arguments).put("schema", schema.json());
    ArrayNode transforms = arguments.putArray("partitioning");
    for (Transform transform : partitioning) {
      ObjectNode described =
          transforms.addObject().put("name", transform.name()).put("text", transform.describe());
      boolean hasOneColumn =
          transform.arguments().length == 1 && transform.references().length == 1;
      described.putPOJO(
          "column", hasOneColumn ? transform.references()[0].fieldNames() : new String[0]);
    }
    arguments
        .putPOJO("properties", properties)
        .put("loaded", id.equals(OVERWRITTEN.get()))
        .putObject("options");
    OVERWRITTEN.remove();
  }

  public TopicTable create() throws TableAlreadyExistsException {
    arguments.put("for_stream", CallStack.isStartingStreamToTable());
    JsonNode answer = new Call("create", arguments).answer();
    if (answer.isNull()) {
      throw new TableAlreadyExistsException(id);
    }
    return new TopicTable(arguments.get("store"), answer);
  }

  @Override
  public String name() {
    return id.toString();
  }

  @Override
  @SuppressWarnings("deprecation") // required by Spark 4.0
  public StructType schema() {
    return schema;
  }

  @Override
  public Set<TableCapability> capabilities() {
    return new HashSet<TableCapability>(
        Arrays.asList(TableCapability.BATCH_WRITE, TableCapability.TRUNCATE));
  }

  @Override
  public WriteBuilder newWriteBuilder(LogicalWriteInfo info) {
    prepared =
        new Call("prepare", arguments.putPOJO("options", info.options().asCaseSensitiveMap()))
            .answer();
    TopicTable table = new TopicTable(arguments.get("store"), prepared);
    ObjectNode write = table.arguments(info.options());
    write.setAll((ObjectNode) prepared.get("write"));
    return new TopicWrite(table, table.topic(), write, info.schema());
  }

  /** With a query, the commit of the write has already published the table. */
  @Override
  public void commitStagedChanges() {
    if (prepared == null) {
      CachedQueries.refresh(
          new TopicTable(arguments.get("store"), new Call("replace", arguments).answer()).topic());
    }
  }

  @Override
  public void abortStagedChanges() {
    if (prepared != null && prepared.get("write").has("draft")) {
      new Call("discard", arguments.put("draft", prepared.get("write").get("draft").asText()))
          .answer();
    }
  }
}
