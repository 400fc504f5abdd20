package jjq.spark.catalog;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Arrays;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import jjq.spark.host.Call;
import jjq.spark.internals.CallStack;
import jjq.spark.read.TopicScanBuilder;
import jjq.spark.table.BaseTable;
import jjq.spark.table.CachedQueries;
import jjq.spark.table.Filters;
import jjq.spark.table.Moment;
import jjq.spark.write.Session;
import jjq.spark.write.TopicWrite;
import org.apache.spark.sql.catalyst.expressions.Cast;
import org.apache.spark.sql.connector.catalog.CatalogV2Util;
import org.apache.spark.sql.connector.catalog.MetadataColumn;
import org.apache.spark.sql.connector.catalog.SupportsDeleteV2;
import org.apache.spark.sql.connector.catalog.SupportsMetadataColumns;
import org.apache.spark.sql.connector.catalog.SupportsRowLevelOperations;
import org.apache.spark.sql.connector.catalog.Table;
import org.apache.spark.sql.connector.catalog.TableCapability;
import org.apache.spark.sql.connector.catalog.TableChange;
import org.apache.spark.sql.connector.expressions.Expressions;
import org.apache.spark.sql.connector.expressions.Transform;
import org.apache.spark.sql.connector.expressions.filter.AlwaysTrue;
import org.apache.spark.sql.connector.expressions.filter.Predicate;
import org.apache.spark.sql.connector.read.ScanBuilder;
import org.apache.spark.sql.connector.write.LogicalWriteInfo;
import org.apache.spark.sql.connector.write.RowLevelOperationBuilder;
import org.apache.spark.sql.connector.write.RowLevelOperationInfo;
import org.apache.spark.sql.connector.write.WriteBuilder;
import org.apache.spark.sql.types.DataType;
import org.apache.spark.sql.types.StructField;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.util.CaseInsensitiveStringMap;
import scala.Option;
import scala.jdk.javaapi.CollectionConverters;

/**
 * A table as Python has described it. Only requests include the store's options, so plans never
 * show a token.
 */
public final class TopicTable extends BaseTable
    implements SupportsMetadataColumns,
        SupportsDeleteV2,
        // since Spark 4.3
        org.apache.spark.sql.connector.catalog.SupportsSchemaEvolution,
        // end
        SupportsRowLevelOperations {
  private final JsonNode store;
  private final JsonNode description;
  private final StructType metadata;

  public TopicTable(JsonNode store, JsonNode description) {
    super(Call.schema(description.get("columns")));
    this.store = store;
    this.description = description;
    metadata = Call.schema(description.get("metadata"));
  }

  @Override
  public String name() {
    return description.get("name").asText();
  }

  /**
   * A MERGE's source may be a temporary view that reads the target. Spark compares the view's
   * columns with this table's, whose key is not nullable only because it is a row ID.
   */
  @Override
  @SuppressWarnings("deprecation")
  public StructType schema() {
    boolean isCheckOfView =
        description.get("target").asBoolean() && CallStack.isCheckingTemporaryView();
    return isCheckOfView ? Call.schema(description.get("table").get("schema")) : schema;
  }

  @Override
  public MetadataColumn[] metadataColumns() {
    MetadataColumn[] columns = new MetadataColumn[metadata.length()];
    for (int i = 0; i < columns.length; i++) {
      final StructField field = metadata.fields()[i];
      columns[i] =
          new MetadataColumn() {
            @Override
            public String name() {
              return field.name();
            }

            @Override
            public DataType dataType() {
              return field.dataType();
            }

            @Override
            public boolean isNullable() {
              return field.nullable();
            }
          };
    }
    return columns;
  }

  @Override
  public Transform[] partitioning() {
    String[] names =
        (String[]) (Object) Call.JSON.convertValue(description.get("partitioning"), String[].class);
    String[] periods =
        (String[]) (Object) Call.JSON.convertValue(description.get("periods"), String[].class);
    Transform[] transforms = new Transform[names.length];
    for (int i = 0; i < transforms.length; i++) {
      String quoted = "`" + names[i].replace("`", "``") + "`";
      transforms[i] = transform(quoted, String.valueOf(periods[i]));
    }
    return transforms;
  }

  private static Transform transform(String column, String period) {
    switch (period) {
      case "hour":
        return Expressions.hours(column);
      case "day":
        return Expressions.days(column);
      case "month":
        return Expressions.months(column);
      case "year":
        return Expressions.years(column);
      default:
        return Expressions.identity(column);
    }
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
    Set<TableCapability> capabilities = super.capabilities();
    capabilities.add(TableCapability.OVERWRITE_BY_FILTER);
    capabilities.add(TableCapability.OVERWRITE_DYNAMIC);
    // since Spark 4.3
    capabilities.add(TableCapability.AUTOMATIC_SCHEMA_EVOLUTION);
    // end
    if (description.get("any_schema").asBoolean()) {
      capabilities.add(TableCapability.ACCEPT_ANY_SCHEMA);
    }
    return capabilities;
  }

  @Override
  public ScanBuilder newScanBuilder(CaseInsensitiveStringMap options) {
    boolean counted = options.isEmpty() && description.get("counted").asBoolean();
    return new TopicScanBuilder(
        this, arguments(options), counted, options.containsKey("where"), null);
  }

  @Override
  public WriteBuilder newWriteBuilder(LogicalWriteInfo info) {
    return new TopicWrite(this, topic(), arguments(info.options()), info.schema());
  }

  @Override
  public RowLevelOperationBuilder newRowLevelOperationBuilder(RowLevelOperationInfo info) {
    if (description.hasNonNull("edit_columns")) {
      ObjectNode rules = Call.JSON.createObjectNode();
      rules.set("columns", description.get("edit_columns"));
      return new RowChanges(this, info.command(), rules);
    }
    if (description.get("row_changes").isNull()) {
      throw Call.refuse("row_changes");
    }
    return new RowChanges(this, info.command(), description.get("row_changes"));
  }

  /** A condition is left to a Spark job if the table has a key, or if Python cannot evaluate it. */
  @Override
  public boolean canDeleteWhere(Predicate[] predicates) {
    return (predicates.length == 1 && predicates[0] instanceof AlwaysTrue)
        || (description.get("row_changes").isNull()
            && new Call("can_delete", where(predicates)).answer().asBoolean());
  }

  @Override
  public void deleteWhere(Predicate[] predicates) {
    change("delete", where(predicates));
  }

  private ObjectNode where(Predicate[] predicates) {
    ObjectNode arguments = arguments(CaseInsensitiveStringMap.empty());
    Filters.encode(predicates, arguments.putArray("where"));
    return arguments;
  }

  @Override
  public boolean truncateTable() {
    change("truncate", arguments(CaseInsensitiveStringMap.empty()));
    return true;
  }

  private void change(String operation, ObjectNode arguments) {
    new Call(operation, Session.describe(arguments)).answer();
    Session.committed();
    CachedQueries.refresh(topic());
  }

  // since Spark 4.3
  /**
   * WITH SCHEMA EVOLUTION proposes every type of the source, but a narrower one needs only a cast.
   */
  @Override
  public boolean supportsColumnChange(TableChange.ColumnChange change) {
    if (!(change instanceof TableChange.UpdateColumnType)) {
      return true;
    }
    return !Cast.canUpCast(schemaAfter(new TableChange[] {change}), schema);
  }

  // end

  /** Spark adds a column to a table with defaults only if the format is one of its own. */
  public StructType schemaAfter(TableChange[] changes) {
    return CatalogV2Util.applySchemaChanges(
        schema,
        CollectionConverters.asScala(Arrays.asList(changes)).toList(),
        Option.apply("parquet"),
        "ALTER TABLE");
  }

  @Override
  public StructType beginWrite(
      ObjectNode arguments, StructType given, Moment moment, String topic) {
    WriteDescription.addTo(Session.describe(arguments), this);
    if (arguments.has("overwrite")
        || arguments.has("changes_rows")
        || arguments.get("merges").asBoolean()) {
      synchronized (moment) {
        arguments.setAll(
            (ObjectNode) moment.keep(new Call("begin", moment.addTo(arguments)).answer()));
      }
    }
    arguments.remove(Arrays.asList("moment", "sql")); // every task gets the request
    return arguments.get("by_name").asBoolean() ? given : nameByPosition(given);
  }

  @Override
  public void committed() {
    Session.committed();
  }

  /**
   * The columns of a write by position. Spark has already named them, unless the table accepts any
   * schema.
   */
  private StructType nameByPosition(StructType given) {
    if (!description.get("any_schema").asBoolean()) {
      return given;
    }
    StructType named = new StructType();
    for (int i = 0; i < given.length(); i++) {
      named =
          named.add(
              (i < schema.length() ? schema : given).fields()[i].name(),
              given.fields()[i].dataType());
    }
    return named;
  }

  @Override
  public String topic() {
    return description.get("table").get("topic").asText();
  }

  /**
   * Whether a write to a topic can change this table. Stores are not compared, because one has
   * several addresses.
   */
  @Override
  public boolean changesWith(String topic) {
    JsonNode table = description.get("table");
    return topic().equals(topic) && table.get("as_of_us").isNull() && table.get("version").isNull();
  }

  /** Spark loads a catalog's table again before it runs a query. */
  @Override
  public boolean isSameTable(Table other) {
    return other.name().equals(name());
  }

  /** Whether two tables have one topic, or one name in one store. */
  boolean hasTopicOf(TopicTable other) {
    return description.get("table").get("id").equals(other.description.get("table").get("id"))
        || (topic().equals(other.topic()) && store.equals(other.store));
  }

  @Override
  public StructField field(String name) {
    return schema.getFieldIndex(name).isDefined() ? schema.apply(name) : metadata.apply(name);
  }

  public ObjectNode arguments(CaseInsensitiveStringMap options) {
    ObjectNode arguments =
        Call.JSON.createObjectNode().putPOJO("options", options.asCaseSensitiveMap());
    arguments.set("store", store);
    arguments.set("table", description.get("table"));
    return arguments;
  }

  /**
   * Spark finds cached data by comparing tables. A MERGE must never read its target from the cache.
   */
  @Override
  public boolean equals(Object other) {
    return other instanceof TopicTable
        && store.equals(((TopicTable) other).store)
        && description.get("target").equals(((TopicTable) other).description.get("target"))
        && description.get("table").equals(((TopicTable) other).description.get("table"));
  }

  @Override
  public int hashCode() {
    return description.get("table").hashCode();
  }
}
