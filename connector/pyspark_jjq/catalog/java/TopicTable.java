package jjq.spark;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.HashSet;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import org.apache.spark.sql.connector.catalog.MetadataColumn;
import org.apache.spark.sql.connector.catalog.SupportsMetadataColumns;
import org.apache.spark.sql.connector.catalog.SupportsRead;
import org.apache.spark.sql.connector.catalog.SupportsWrite;
import org.apache.spark.sql.connector.catalog.TableCapability;
import org.apache.spark.sql.connector.read.ScanBuilder;
import org.apache.spark.sql.connector.write.LogicalWriteInfo;
import org.apache.spark.sql.connector.write.WriteBuilder;
import org.apache.spark.sql.types.DataType;
import org.apache.spark.sql.types.StructField;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.util.CaseInsensitiveStringMap;

/** A table as Python has described it. Only requests include the store's options, so plans never show a token. */
final class TopicTable implements SupportsRead, SupportsWrite, SupportsMetadataColumns {
  private final JsonNode store;
  private final JsonNode description;
  private final StructType schema;
  private final StructType metadata;

  TopicTable(JsonNode store, JsonNode description) {
    this.store = store;
    this.description = description;
    schema = Call.schema(description.get("table").get("schema"));
    metadata = Call.schema(description.get("metadata"));
  }

  @Override
  public String name() {
    return description.get("name").asText();
  }

  @Override
  @SuppressWarnings("deprecation") // required by Spark 4.0
  public StructType schema() {
    return schema;
  }

  @Override
  public MetadataColumn[] metadataColumns() {
    MetadataColumn[] columns = new MetadataColumn[metadata.length()];
    for (int i = 0; i < columns.length; i++) {
      final StructField field = metadata.fields()[i];
      columns[i] = new MetadataColumn() {
        @Override public String name() { return field.name(); }
        @Override public DataType dataType() { return field.dataType(); }
      };
    }
    return columns;
  }

  @Override
  public Map<String, String> properties() {
    Map<String, String> properties = new TreeMap<String, String>();
    for (JsonNode property : description.get("properties")) {
      properties.put(property.get("name").asText(), property.get("value").asText());
    }
    return properties;
  }

  @Override
  public Set<TableCapability> capabilities() {
    Set<TableCapability> capabilities = new HashSet<TableCapability>();
    capabilities.add(TableCapability.BATCH_READ);
    capabilities.add(TableCapability.BATCH_WRITE);
    capabilities.add(TableCapability.MICRO_BATCH_READ);
    capabilities.add(TableCapability.STREAMING_WRITE);
    return capabilities;
  }

  @Override
  public ScanBuilder newScanBuilder(CaseInsensitiveStringMap options) {
    return new TopicScanBuilder(this, arguments(options), options.isEmpty() && description.get("counted").asBoolean());
  }

  @Override
  public WriteBuilder newWriteBuilder(LogicalWriteInfo info) {
    return new Call("write", arguments(info.options())).write(info);
  }

  /** A column or a metadata column. */
  StructField field(String name) {
    return schema.getFieldIndex(name).isDefined() ? schema.apply(name) : metadata.apply(name);
  }

  ObjectNode arguments(CaseInsensitiveStringMap options) {
    ObjectNode arguments = Call.JSON.createObjectNode().putPOJO("options", options.asCaseSensitiveMap());
    arguments.set("store", store);
    arguments.set("table", description.get("table"));
    return arguments;
  }

  /** Spark finds cached data by comparing tables. */
  @Override
  public boolean equals(Object other) {
    return other instanceof TopicTable
        && store.equals(((TopicTable) other).store)
        && description.get("table").equals(((TopicTable) other).description.get("table"));
  }

  @Override
  public int hashCode() {
    return description.get("table").hashCode();
  }

  @Override
  public String toString() {
    return name();
  }
}
