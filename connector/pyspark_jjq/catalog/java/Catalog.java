package jjq.spark;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashMap;
import java.util.HashSet;
import java.util.Map;
import java.util.Set;
import org.apache.spark.sql.AnalysisException;
import org.apache.spark.sql.catalyst.analysis.NamespaceAlreadyExistsException;
import org.apache.spark.sql.catalyst.analysis.NoSuchNamespaceException;
import org.apache.spark.sql.catalyst.analysis.NoSuchTableException;
import org.apache.spark.sql.catalyst.analysis.TableAlreadyExistsException;
import org.apache.spark.sql.connector.catalog.Identifier;
import org.apache.spark.sql.connector.catalog.NamespaceChange;
import org.apache.spark.sql.connector.catalog.StagedTable;
import org.apache.spark.sql.connector.catalog.StagingTableCatalog;
import org.apache.spark.sql.connector.catalog.SupportsNamespaces;
import org.apache.spark.sql.connector.catalog.Table;
import org.apache.spark.sql.connector.catalog.TableCatalogCapability;
import org.apache.spark.sql.connector.catalog.TableChange;
import org.apache.spark.sql.connector.catalog.TableWritePrivilege;
import org.apache.spark.sql.connector.expressions.Transform;
import org.apache.spark.sql.internal.SQLConf;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.util.CaseInsensitiveStringMap;
import scala.util.Failure;

/**
 * A store's topics as Spark tables. These classes only pass Spark's calls on to Python, which has all the rules.
 *
 * <p>Janino compiles them, so they use no lambdas, and cast the results of generic methods. For an older Spark, jar.py
 * leaves out the lines between the comments "since" and "end".
 */
@SuppressWarnings("deprecation") // the overloads with a StructType are the ones that every Spark 4 falls back to
public final class Catalog implements StagingTableCatalog, SupportsNamespaces {
  private volatile String name;
  private volatile CaseInsensitiveStringMap store;

  /** register_catalog calls this again to change the store. Tables that are already loaded keep theirs. */
  @Override
  public void initialize(String name, CaseInsensitiveStringMap options) {
    Map<String, String> all = new HashMap<String, String>(options);
    for (String option : new String[] {"token", "url", "data"}) { // see registration.py
      String setting = "jjq.secret." + name + "." + option;
      if (SQLConf.get().contains(setting)) {
        all.put(option, SQLConf.get().getConfString(setting));
      }
    }
    this.name = name;
    this.store = new CaseInsensitiveStringMap(all);
  }

  @Override
  public String name() {
    return name;
  }

  @Override
  public Set<TableCatalogCapability> capabilities() {
    return Collections.singleton(TableCatalogCapability.SUPPORT_COLUMN_DEFAULT_VALUE);
  }

  @Override
  public String[] defaultNamespace() {
    return new String[] {"topics"};
  }

  @Override
  public Identifier[] listTables(String[] namespace) throws NoSuchNamespaceException {
    String[] names = names("tables", namespace);
    Identifier[] found = new Identifier[names.length];
    for (int i = 0; i < names.length; i++) {
      found[i] = Identifier.of(namespace, names[i]);
    }
    return found;
  }

  @Override
  public boolean tableExists(Identifier id) {
    return !new Call("load", about(id)).answer().isNull();
  }

  @Override
  public Table loadTable(Identifier id) throws NoSuchTableException {
    return loadToRead(id, about(id));
  }

  @Override
  public Table loadTable(Identifier id, long timestamp) throws NoSuchTableException {
    return loadToRead(id, about(id).put("timestamp", timestamp));
  }

  @Override
  public Table loadTable(Identifier id, Set<TableWritePrivilege> privileges) throws NoSuchTableException {
    return loadToWrite(id, about(id), privileges);
  }

  // since Spark 4.3
  @Override
  public Set<String> tableStateOptionKeys() {
    return new HashSet<String>(Arrays.asList(new String[] {"mergeSchema", "readChangeFeed"}));
  }

  @Override
  public Table loadTable(
      Identifier id, org.apache.spark.sql.connector.catalog.TableContext context, CaseInsensitiveStringMap options)
      throws NoSuchTableException {
    if (context.timeTravel().isPresent()) {
      Object time = context.timeTravel().get();
      if (time instanceof org.apache.spark.sql.connector.catalog.TimeTravel.AsOfTimestamp) {
        return loadTable(id, ((org.apache.spark.sql.connector.catalog.TimeTravel.AsOfTimestamp) time).micros());
      }
      return loadTable(id, ((org.apache.spark.sql.connector.catalog.TimeTravel.AsOfVersion) time).version());
    }
    ObjectNode arguments = about(id).putPOJO("options", options.asCaseSensitiveMap());
    if (context.writePrivileges().isEmpty()) {
      return loadToRead(id, arguments);
    }
    return loadToWrite(id, arguments, context.writePrivileges());
  }
  // end

  // since Spark 4.2
  @Override
  public org.apache.spark.sql.connector.catalog.Changelog loadChangelog(
      Identifier id, org.apache.spark.sql.connector.catalog.ChangelogContext context, CaseInsensitiveStringMap options) {
    throw Call.refuse("changes");
  }
  // end

  @Override
  public Table loadTable(Identifier id, String version) throws NoSuchTableException {
    return loadToRead(id, about(id).put("version", version));
  }

  @Override
  public Table createTable(Identifier id, StructType schema, Transform[] partitioning, Map<String, String> properties)
      throws TableAlreadyExistsException {
    return new NewTable(id, about(id), schema, partitioning, properties).create();
  }

  @Override
  public StagedTable stageCreate(
      Identifier id, StructType schema, Transform[] partitioning, Map<String, String> properties) {
    return new NewTable(id, about(id), schema, partitioning, properties);
  }

  /** Without staging, Spark would replace a table by dropping it first. */
  @Override
  public StagedTable stageReplace(
      Identifier id, StructType schema, Transform[] partitioning, Map<String, String> properties) {
    return stageCreateOrReplace(id, schema, partitioning, properties);
  }

  @Override
  public StagedTable stageCreateOrReplace(
      Identifier id, StructType schema, Transform[] partitioning, Map<String, String> properties) {
    return new NewTable(id, about(id).put("replace", true), schema, partitioning, properties);
  }

  @Override
  public Table alterTable(Identifier id, TableChange... changes) throws NoSuchTableException {
    TopicTable table = load(id, about(id));
    ObjectNode arguments = about(id).put("schema", table.schemaAfter(changes).json());
    arguments.setAll(table.arguments(CaseInsensitiveStringMap.empty()));
    ObjectNode properties = arguments.putObject("properties");
    ArrayNode retyped = arguments.putArray("retyped");
    for (TableChange change : changes) {
      if (change instanceof TableChange.SetProperty) {
        properties.put(((TableChange.SetProperty) change).property(), ((TableChange.SetProperty) change).value());
      } else if (change instanceof TableChange.RemoveProperty) {
        properties.putNull(((TableChange.RemoveProperty) change).property());
      } else if (change instanceof TableChange.UpdateColumnType) {
        retyped.addPOJO(((TableChange.UpdateColumnType) change).fieldNames());
      } else if (change instanceof TableChange.AddColumn && ((TableChange.AddColumn) change).defaultValue() != null) {
        throw Call.refuse("default");
      } else if (!(change instanceof TableChange.ColumnChange)) {
        throw Call.refuse("constraint");
      }
    }
    return change("alter", arguments);
  }

  @Override
  public void renameTable(Identifier from, Identifier to) {
    change("rename", about(from).putPOJO("new_namespace", to.namespace()).put("new_name", to.name()));
  }

  @Override
  public boolean dropTable(Identifier id) {
    JsonNode answer = new Call("drop", about(id)).answer();
    if (answer.has("topic")) {
      Plans.refreshCaches(answer.get("topic").asText());
    }
    return answer.get("dropped").asBoolean();
  }

  @Override
  public boolean purgeTable(Identifier id) {
    return dropTable(id);
  }

  @Override
  public String[][] listNamespaces() throws NoSuchNamespaceException {
    return listNamespaces(new String[0]);
  }

  @Override
  public String[][] listNamespaces(String[] parent) throws NoSuchNamespaceException {
    String[] names = names("namespaces", parent);
    String[][] found = new String[names.length][];
    for (int i = 0; i < names.length; i++) {
      found[i] = (String[]) (Object) Arrays.copyOf(parent, parent.length + 1);
      found[i][parent.length] = names[i];
    }
    return found;
  }

  @Override
  public Map<String, String> loadNamespaceMetadata(String[] namespace) throws NoSuchNamespaceException {
    if (!new Call("namespace_exists", within(namespace)).answer().asBoolean()) {
      throw new NoSuchNamespaceException(namespace);
    }
    return new HashMap<String, String>();
  }

  @Override
  public void createNamespace(String[] namespace, Map<String, String> metadata) throws NamespaceAlreadyExistsException {
    if (!new Call("create_namespace", within(namespace).putPOJO("properties", metadata)).answer().asBoolean()) {
      throw new NamespaceAlreadyExistsException(namespace);
    }
  }

  @Override
  public void alterNamespace(String[] namespace, NamespaceChange... changes) {
    throw Call.refuse("namespace");
  }

  @Override
  public boolean dropNamespace(String[] namespace, boolean cascade) {
    for (JsonNode topic : new Call("drop_namespace", within(namespace).put("cascade", cascade)).answer()) {
      Plans.refreshCaches(topic.asText());
    }
    return true;
  }

  private static Table change(String operation, ObjectNode arguments) {
    TopicTable table = new TopicTable(arguments.get("store"), new Call(operation, arguments).answer());
    Plans.refreshCaches(table.topic());
    return table;
  }

  private ObjectNode within(String[] namespace) {
    ObjectNode arguments = Call.JSON.createObjectNode().put("catalog", name);
    return arguments.putPOJO("store", store.asCaseSensitiveMap()).putPOJO("namespace", namespace);
  }

  private ObjectNode about(Identifier id) {
    return within(id.namespace()).put("name", id.name());
  }

  private Table loadToWrite(Identifier id, ObjectNode arguments, Set<TableWritePrivilege> privileges)
      throws NoSuchTableException {
    TopicTable table = load(id, arguments.putPOJO("privileges", privileges));
    NewTable.OVERWRITTEN.set(privileges.contains(TableWritePrivilege.DELETE) && isInSaveAsTable() ? id : null);
    return table;
  }

  private static boolean isInSaveAsTable() {
    for (StackTraceElement frame : Thread.currentThread().getStackTrace()) {
      if (frame.getClassName().endsWith(".DataFrameWriter") && frame.getMethodName().contains("saveAsTable")) {
        return true;
      }
    }
    return false;
  }

  private TopicTable load(Identifier id, ObjectNode arguments) throws NoSuchTableException {
    JsonNode answer = new Call("load", arguments).answer();
    if (answer.isNull()) {
      throw new NoSuchTableException(id);
    }
    return new TopicTable(arguments.get("store"), answer);
  }

  /**
   * After a NoSuchTableException, Spark takes jjq.NAME for a file in the format jjq, and reports that it cannot query
   * such files. The same error in its parent class reaches the user.
   */
  private Table loadToRead(Identifier id, ObjectNode arguments) throws NoSuchTableException {
    try {
      return load(id, arguments);
    } catch (NoSuchTableException missing) {
      if (name.equalsIgnoreCase("jjq") && id.namespace().length == 0) {
        // Scala throws the checked exception that this method cannot declare.
        new Failure<Object>(new AnalysisException(missing.getCondition(), missing.messageParameters())).get();
      }
      throw missing;
    }
  }

  private String[] names(String operation, String[] namespace) throws NoSuchNamespaceException {
    JsonNode answer = new Call(operation, within(namespace)).answer();
    if (answer.isNull()) {
      throw new NoSuchNamespaceException(namespace);
    }
    return (String[]) (Object) Call.JSON.convertValue(answer, String[].class);
  }
}
