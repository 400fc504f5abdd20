package jjq.spark;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import jjq.spark.catalog.NewTable;
import jjq.spark.catalog.PrimaryKeys;
import jjq.spark.catalog.TableProcedure;
import jjq.spark.catalog.TopicChangelog; // since Spark 4.2
import jjq.spark.catalog.TopicTable;
import jjq.spark.catalog.Views; // since Spark 4.2
import jjq.spark.host.Call;
import jjq.spark.internals.CallStack;
import jjq.spark.merge.MergeRule;
import jjq.spark.table.CachedQueries;
import org.apache.spark.sql.AnalysisException;
import org.apache.spark.sql.catalyst.analysis.NamespaceAlreadyExistsException;
import org.apache.spark.sql.catalyst.analysis.NoSuchNamespaceException;
import org.apache.spark.sql.catalyst.analysis.NoSuchTableException;
import org.apache.spark.sql.catalyst.analysis.NoSuchViewException; // since Spark 4.2
import org.apache.spark.sql.catalyst.analysis.TableAlreadyExistsException;
import org.apache.spark.sql.catalyst.analysis.ViewAlreadyExistsException; // since Spark 4.2
import org.apache.spark.sql.catalyst.util.CharVarcharUtils;
import org.apache.spark.sql.catalyst.util.ResolveDefaultColumns;
import org.apache.spark.sql.connector.catalog.Identifier;
import org.apache.spark.sql.connector.catalog.NamespaceChange;
import org.apache.spark.sql.connector.catalog.ProcedureCatalog;
import org.apache.spark.sql.connector.catalog.Relation; // since Spark 4.2
import org.apache.spark.sql.connector.catalog.RelationCatalog; // since Spark 4.2
import org.apache.spark.sql.connector.catalog.StagedTable;
import org.apache.spark.sql.connector.catalog.StagingTableCatalog;
import org.apache.spark.sql.connector.catalog.SupportsNamespaces;
import org.apache.spark.sql.connector.catalog.Table;
import org.apache.spark.sql.connector.catalog.TableCatalogCapability;
import org.apache.spark.sql.connector.catalog.TableChange;
import org.apache.spark.sql.connector.catalog.TableInfo; // since Spark 4.1
import org.apache.spark.sql.connector.catalog.TableSummary; // since Spark 4.2
import org.apache.spark.sql.connector.catalog.TableWritePrivilege;
import org.apache.spark.sql.connector.catalog.View; // since Spark 4.2
import org.apache.spark.sql.connector.catalog.procedures.UnboundProcedure;
import org.apache.spark.sql.connector.expressions.Transform;
import org.apache.spark.sql.internal.SQLConf;
import org.apache.spark.sql.types.StructField;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.util.CaseInsensitiveStringMap;
import org.slf4j.LoggerFactory;
import scala.util.Failure;

/** A store's topics as Spark tables. */
public final class Catalog
    implements StagingTableCatalog,
        // since Spark 4.2
        RelationCatalog,
        // end
        ProcedureCatalog,
        SupportsNamespaces {
  private volatile String name;
  private volatile CaseInsensitiveStringMap store;

  /**
   * register_catalog calls this again to change the store. Tables that are already loaded keep
   * theirs.
   */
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
    Set<TableCatalogCapability> capabilities = new HashSet<TableCatalogCapability>();
    capabilities.add(TableCatalogCapability.SUPPORT_COLUMN_DEFAULT_VALUE);
    // since Spark 4.1
    capabilities.add(TableCatalogCapability.SUPPORT_TABLE_CONSTRAINT);
    // end
    return capabilities;
  }

  @Override
  public String[] defaultNamespace() {
    return new String[] {"topics"};
  }

  @Override
  public Identifier[] listTables(String[] namespace) throws NoSuchNamespaceException {
    List<Identifier> found = list("tables", namespace);
    // since Spark 4.2
    // SHOW TABLE EXTENDED asks only for tables, but dbt expects views too, as in Spark's own
    // catalog.
    if (CallStack.isShowingTablesExtended()) {
      found.addAll(list("views", namespace));
    }
    // end
    return (Identifier[]) (Object) found.toArray(new Identifier[0]);
  }

  private List<Identifier> list(String operation, String[] namespace)
      throws NoSuchNamespaceException {
    List<Identifier> found = new ArrayList<Identifier>();
    for (String name : names(operation, namespace)) {
      found.add(Identifier.of(namespace, name));
    }
    return found;
  }

  @Override
  public boolean tableExists(Identifier id) {
    return !new Call("load", about(id)).answer().isNull();
  }

  @Override
  public Table loadTable(Identifier id) throws NoSuchTableException {
    // since Spark 4.2
    JsonNode view = CallStack.isShowingTablesExtended() ? findView(id) : null;
    if (view != null) {
      return Views.asListed(id.name(), Views.decode(view));
    }
    // end
    return loadToRead(id, about(id));
  }

  @Override
  public Table loadTable(Identifier id, long timestamp) throws NoSuchTableException {
    return loadToRead(id, about(id).put("timestamp", timestamp));
  }

  @Override
  public Table loadTable(Identifier id, Set<TableWritePrivilege> privileges)
      throws NoSuchTableException {
    return loadToWrite(id, about(id), privileges);
  }

  // since Spark 4.3
  @Override
  public Set<String> tableStateOptionKeys() {
    return new HashSet<String>(
        Arrays.asList(
            new String[] {"mergeSchema", "readChangeFeed", "startingVersion", "endingVersion"}));
  }

  @Override
  public Table loadTable(
      Identifier id,
      org.apache.spark.sql.connector.catalog.TableContext context,
      CaseInsensitiveStringMap options)
      throws NoSuchTableException {
    if (context.timeTravel().isPresent()) {
      Object time = context.timeTravel().get();
      if (time instanceof org.apache.spark.sql.connector.catalog.TimeTravel.AsOfTimestamp) {
        return loadTable(
            id, ((org.apache.spark.sql.connector.catalog.TimeTravel.AsOfTimestamp) time).micros());
      }
      return loadTable(
          id, ((org.apache.spark.sql.connector.catalog.TimeTravel.AsOfVersion) time).version());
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
      Identifier id,
      org.apache.spark.sql.connector.catalog.ChangelogContext context,
      CaseInsensitiveStringMap options)
      throws NoSuchTableException {
    ObjectNode clause = TopicChangelog.describe(context);
    return new TopicChangelog(
        (TopicTable) loadToRead(id, about(id).putPOJO("changes_clause", clause)), clause);
  }

  // end

  @Override
  public Table loadTable(Identifier id, String version) throws NoSuchTableException {
    return loadToRead(id, about(id).put("version", version));
  }

  @Override
  @SuppressWarnings("deprecation") // every Spark 4 falls back to this overload
  public Table createTable(
      Identifier id, StructType schema, Transform[] partitioning, Map<String, String> properties)
      throws TableAlreadyExistsException {
    return new NewTable(id, about(id), schema, partitioning, properties).create();
  }

  @Override
  @SuppressWarnings("deprecation") // every Spark 4 falls back to this overload
  public StagedTable stageCreate(
      Identifier id, StructType schema, Transform[] partitioning, Map<String, String> properties) {
    return new NewTable(id, about(id), schema, partitioning, properties);
  }

  /** Without staging, Spark would replace a table by dropping it first. */
  @Override
  @SuppressWarnings("deprecation") // every Spark 4 falls back to this overload
  public StagedTable stageReplace(
      Identifier id, StructType schema, Transform[] partitioning, Map<String, String> properties) {
    return stageCreateOrReplace(id, schema, partitioning, properties);
  }

  @Override
  @SuppressWarnings("deprecation") // every Spark 4 falls back to this overload
  public StagedTable stageCreateOrReplace(
      Identifier id, StructType schema, Transform[] partitioning, Map<String, String> properties) {
    return new NewTable(id, about(id).put("replace", true), schema, partitioning, properties);
  }

  // since Spark 4.1
  @Override
  public Table createTable(Identifier id, TableInfo table) throws TableAlreadyExistsException {
    return createTable(id, table.schema(), table.partitions(), PrimaryKeys.propertiesOf(table));
  }

  @Override
  public StagedTable stageCreate(Identifier id, TableInfo table) {
    return stageCreate(id, table.schema(), table.partitions(), PrimaryKeys.propertiesOf(table));
  }

  @Override
  public StagedTable stageReplace(Identifier id, TableInfo table) {
    return stageCreateOrReplace(id, table);
  }

  @Override
  public StagedTable stageCreateOrReplace(Identifier id, TableInfo table) {
    return stageCreateOrReplace(
        id, table.schema(), table.partitions(), PrimaryKeys.propertiesOf(table));
  }

  /** The procedures serve only pyspark_jjq.Table, so none is listed. */
  @Override
  public Identifier[] listProcedures(String[] namespace) {
    return new Identifier[0];
  }

  // end

  @Override
  public UnboundProcedure loadProcedure(Identifier id) {
    return new TableProcedure(id.name(), within(id.namespace()));
  }

  @Override
  public Table alterTable(Identifier id, TableChange... changes) throws NoSuchTableException {
    TopicTable table = load(id, about(id));
    ObjectNode arguments = about(id);
    arguments.setAll(table.arguments(CaseInsensitiveStringMap.empty()));
    ObjectNode properties = arguments.putObject("properties");
    ArrayNode retyped = arguments.putArray("retyped");
    for (TableChange change : changes) {
      if (change instanceof TableChange.SetProperty) {
        properties.put(
            ((TableChange.SetProperty) change).property(),
            ((TableChange.SetProperty) change).value());
      } else if (change instanceof TableChange.RemoveProperty) {
        properties.putNull(((TableChange.RemoveProperty) change).property());
      } else if (change instanceof TableChange.UpdateColumnType) {
        retyped.addPOJO(((TableChange.UpdateColumnType) change).fieldNames());
      } else if (change instanceof TableChange.AddColumn
          && ((TableChange.AddColumn) change).defaultValue() != null) {
        throw Call.refuse("default");
      } else if (change instanceof TableChange.UpdateColumnDefaultValue) {
        checkDefault(
            table.schemaAfter(changes), ((TableChange.ColumnChange) change).fieldNames()[0]);
        // since Spark 4.1
      } else if (change instanceof TableChange.AddConstraint) {
        properties.put(
            PrimaryKeys.PROPERTY,
            PrimaryKeys.columnsOf(((TableChange.AddConstraint) change).constraint()));
        // end
      } else if (!(change instanceof TableChange.ColumnChange)) {
        throw Call.refuse("constraint");
      }
    }
    return change("alter", arguments.put("schema", table.schemaAfter(changes).json()));
  }

  /**
   * Spark checks a default against the length of CHAR or VARCHAR in CREATE TABLE, but not in SET
   * DEFAULT or MERGE.
   */
  private static void checkDefault(StructType schema, String name) {
    StructField column = CharVarcharUtils.getRawSchema(schema).apply(name);
    if (column.metadata().contains("CURRENT_DEFAULT")) {
      ResolveDefaultColumns.analyze(column, "ALTER TABLE", "CURRENT_DEFAULT");
    }
  }

  @Override
  public void renameTable(Identifier from, Identifier to) {
    change("rename", renaming(from, to));
  }

  private ObjectNode renaming(Identifier from, Identifier to) {
    return about(from).putPOJO("new_namespace", to.namespace()).put("new_name", to.name());
  }

  @Override
  public boolean dropTable(Identifier id) {
    JsonNode answer = new Call("drop", about(id)).answer();
    if (answer.has("topic")) {
      CachedQueries.refresh(answer.get("topic").asText());
    }
    return answer.get("dropped").asBoolean();
  }

  @Override
  public boolean purgeTable(Identifier id) {
    return dropTable(id);
  }

  // since Spark 4.2
  @Override
  public Relation loadRelation(Identifier id) throws NoSuchTableException {
    ObjectNode arguments = about(id).put("views", true);
    JsonNode answer = new Call("load", arguments).answer();
    if (answer.isNull()) {
      throw missingToRead(id);
    }
    return answer.has("view")
        ? (Relation) toRead(id, answer.get("view"))
        : new TopicTable(arguments.get("store"), answer);
  }

  @Override
  public View loadView(Identifier id) throws NoSuchViewException {
    JsonNode view = findView(id);
    if (view == null) {
      throw new NoSuchViewException(id);
    }
    return toRead(id, view);
  }

  private static View toRead(Identifier id, JsonNode view) {
    checkHasSchema(id);
    return Views.decode(view);
  }

  /** Spark fails with an internal error when it reads a view that is named CATALOG.NAME. */
  private static void checkHasSchema(Identifier id) {
    if (id.namespace().length == 0) {
      throw Call.refuse("view_name");
    }
  }

  @Override
  public boolean viewExists(Identifier id) {
    return findView(id) != null;
  }

  private JsonNode findView(Identifier id) {
    return new Call("load", about(id).put("views", true)).answer().get("view");
  }

  @Override
  public Identifier[] listViews(String[] namespace) throws NoSuchNamespaceException {
    return (Identifier[]) (Object) list("views", namespace).toArray(new Identifier[0]);
  }

  /** For SHOW TABLES. The default would load every table. */
  @Override
  public TableSummary[] listRelationSummaries(String[] namespace) throws NoSuchNamespaceException {
    List<TableSummary> found = new ArrayList<TableSummary>();
    for (Identifier id : listTables(namespace)) {
      found.add(TableSummary.of(id, TableSummary.MANAGED_TABLE_TYPE));
    }
    for (Identifier id : listViews(namespace)) {
      found.add(TableSummary.of(id, TableSummary.VIEW_TABLE_TYPE));
    }
    return (TableSummary[]) (Object) found.toArray(new TableSummary[0]);
  }

  @Override
  public View createView(Identifier id, View view) throws ViewAlreadyExistsException {
    if (!putView(id, view, "create")) {
      throw new ViewAlreadyExistsException(id);
    }
    return view;
  }

  @Override
  public View replaceView(Identifier id, View view) throws NoSuchViewException {
    if (!putView(id, view, "replace")) {
      throw new NoSuchViewException(id);
    }
    return view;
  }

  @Override
  public View createOrReplaceView(Identifier id, View view) throws ViewAlreadyExistsException {
    if (!putView(id, view, "create_or_replace")) {
      throw new ViewAlreadyExistsException(id);
    }
    return view;
  }

  private boolean putView(Identifier id, View view, String mode) {
    checkHasSchema(id);
    return new Call("put_view", about(id).put("mode", mode).putPOJO("view", Views.encode(view)))
        .answer()
        .asBoolean();
  }

  @Override
  public void renameView(Identifier from, Identifier to) throws ViewAlreadyExistsException {
    if (!new Call("rename_view", renaming(from, to)).answer().asBoolean()) {
      throw new ViewAlreadyExistsException(to);
    }
  }

  @Override
  public boolean dropView(Identifier id) {
    return new Call("drop_view", about(id)).answer().asBoolean();
  }

  // end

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
  public Map<String, String> loadNamespaceMetadata(String[] namespace)
      throws NoSuchNamespaceException {
    if (!new Call("namespace_exists", within(namespace)).answer().asBoolean()) {
      throw new NoSuchNamespaceException(namespace);
    }
    return new HashMap<String, String>();
  }

  @Override
  public void createNamespace(String[] namespace, Map<String, String> metadata)
      throws NamespaceAlreadyExistsException {
    if (!new Call("create_namespace", within(namespace).putPOJO("properties", metadata))
        .answer()
        .asBoolean()) {
      throw new NamespaceAlreadyExistsException(namespace);
    }
  }

  @Override
  public void alterNamespace(String[] namespace, NamespaceChange... changes) {
    throw Call.refuse("namespace");
  }

  @Override
  public boolean dropNamespace(String[] namespace, boolean cascade) {
    for (JsonNode topic :
        new Call("drop_namespace", within(namespace).put("cascade", cascade)).answer()) {
      CachedQueries.refresh(topic.asText());
    }
    return true;
  }

  private static Table change(String operation, ObjectNode arguments) {
    TopicTable table =
        new TopicTable(arguments.get("store"), new Call(operation, arguments).answer());
    CachedQueries.refresh(table.topic());
    return table;
  }

  private ObjectNode within(String[] namespace) {
    ObjectNode arguments = Call.JSON.createObjectNode().put("catalog", name);
    return arguments.putPOJO("store", store.asCaseSensitiveMap()).putPOJO("namespace", namespace);
  }

  private ObjectNode about(Identifier id) {
    return within(id.namespace()).put("name", id.name());
  }

  private Table loadToWrite(
      Identifier id, ObjectNode arguments, Set<TableWritePrivilege> privileges)
      throws NoSuchTableException {
    installMergeRule();
    // This is also set for a missing table, which a parallel load may create before the write.
    boolean isOverwrite =
        privileges.contains(TableWritePrivilege.DELETE) && CallStack.isSavingAsTable();
    NewTable.OVERWRITTEN.set(isOverwrite ? id : null);
    return load(id, arguments.putPOJO("privileges", privileges));
  }

  /** Without the rule, a MERGE scans its whole target. */
  private static void installMergeRule() {
    try {
      MergeRule.install();
    } catch (RuntimeException refusal) {
      LoggerFactory.getLogger("jjq.spark")
          .debug("this session takes no optimiser rules: " + refusal);
    } catch (LinkageError difference) {
      LoggerFactory.getLogger("jjq.spark")
          .debug("this Spark takes no optimiser rules: " + difference);
    }
  }

  private TopicTable load(Identifier id, ObjectNode arguments) throws NoSuchTableException {
    JsonNode answer = new Call("load", arguments).answer();
    if (answer.isNull()) {
      throw new NoSuchTableException(id);
    }
    return new TopicTable(arguments.get("store"), answer);
  }

  /**
   * After a NoSuchTableException, Spark takes jjq.NAME for a file in the format jjq, and reports
   * that it cannot query such files. The same error in its parent class reaches the user.
   */
  private NoSuchTableException missingToRead(Identifier id) {
    NoSuchTableException missing = new NoSuchTableException(id);
    if (name.equalsIgnoreCase("jjq") && id.namespace().length == 0) {
      // Scala throws the checked exception that this method cannot declare.
      new Failure<Object>(
              new AnalysisException(missing.getCondition(), missing.messageParameters()))
          .get();
    }
    return missing;
  }

  private Table loadToRead(Identifier id, ObjectNode arguments) throws NoSuchTableException {
    try {
      return load(id, arguments);
    } catch (NoSuchTableException missing) {
      throw missingToRead(id);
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
