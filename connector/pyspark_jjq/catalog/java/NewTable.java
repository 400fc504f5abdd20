package jjq.spark;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Collections;
import java.util.Map;
import java.util.Set;
import org.apache.spark.sql.catalyst.analysis.TableAlreadyExistsException;
import org.apache.spark.sql.connector.catalog.Identifier;
import org.apache.spark.sql.connector.catalog.StagedTable;
import org.apache.spark.sql.connector.catalog.SupportsWrite;
import org.apache.spark.sql.connector.catalog.TableCapability;
import org.apache.spark.sql.connector.expressions.Transform;
import org.apache.spark.sql.connector.write.LogicalWriteInfo;
import org.apache.spark.sql.connector.write.WriteBuilder;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.util.CaseInsensitiveStringMap;

/** A table to create. With a query, it waits for the write, whose options may declare a key. */
final class NewTable implements StagedTable, SupportsWrite {
  private final Identifier id;
  private final ObjectNode arguments;
  private final StructType schema;
  private TopicTable created;

  NewTable(
      Identifier id, ObjectNode arguments, StructType schema, Transform[] partitioning, Map<String, String> properties) {
    this.id = id;
    this.schema = schema;
    this.arguments = arguments.put("schema", schema.json()).put("partitioned", partitioning.length > 0);
    arguments.putPOJO("properties", properties);
  }

  TopicTable create(CaseInsensitiveStringMap options) throws TableAlreadyExistsException {
    JsonNode answer = new Call("create", arguments.putPOJO("options", options.asCaseSensitiveMap())).answer();
    if (answer.isNull()) {
      throw new TableAlreadyExistsException(id);
    }
    return new TopicTable(arguments.get("store"), answer);
  }

  private TopicTable createOnce(CaseInsensitiveStringMap options) {
    try {
      if (created == null) {
        created = create(options);
      }
      return created;
    } catch (TableAlreadyExistsException error) {
      throw new IllegalStateException(error);
    }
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
    return Collections.singleton(TableCapability.BATCH_WRITE);
  }

  @Override
  public WriteBuilder newWriteBuilder(LogicalWriteInfo info) {
    return createOnce(info.options()).newWriteBuilder(info);
  }

  @Override
  public void commitStagedChanges() {
    createOnce(CaseInsensitiveStringMap.empty());
  }

  @Override
  public void abortStagedChanges() {
    if (created != null) {
      new Call("abandon", created.arguments(CaseInsensitiveStringMap.empty())).answer();
    }
  }
}
