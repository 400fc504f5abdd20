package jjq.spark;

import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.List;
import org.apache.spark.sql.catalyst.expressions.Alias;
import org.apache.spark.sql.catalyst.expressions.Attribute;
import org.apache.spark.sql.catalyst.expressions.AttributeSet;
import org.apache.spark.sql.catalyst.expressions.Cast;
import org.apache.spark.sql.catalyst.expressions.EqualNullSafe;
import org.apache.spark.sql.catalyst.expressions.EqualTo;
import org.apache.spark.sql.catalyst.expressions.Expression;
import org.apache.spark.sql.catalyst.expressions.Literal;
import org.apache.spark.sql.catalyst.expressions.PythonUDF;
import org.apache.spark.sql.catalyst.plans.logical.Join;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.catalyst.plans.logical.MergeRows;
import org.apache.spark.sql.catalyst.plans.logical.RowLevelWrite;
import org.apache.spark.sql.catalyst.plans.logical.Sort;
import org.apache.spark.sql.catalyst.plans.logical.V2WriteCommand;
import org.apache.spark.sql.catalyst.trees.TreeNode;
import org.apache.spark.sql.classic.Dataset;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.connector.catalog.Table;
import org.apache.spark.sql.execution.CacheManager;
import org.apache.spark.sql.execution.CachedData;
import org.apache.spark.sql.execution.QueryExecution;
import org.apache.spark.sql.execution.SQLExecution;
import org.apache.spark.sql.execution.datasources.v2.DataSourceV2Relation;
import scala.Function1;
import scala.jdk.javaapi.CollectionConverters;
import scala.runtime.AbstractFunction1;

/** What the adapter needs from Spark's internal plans, because the connector API does not offer it. */
@SuppressWarnings("cast")
final class Plans {
  private static final String BY_TASK = "Sample|Repartition|MapIn.*|MapPartitions.*|ScriptTransformation";
  private static final String REGROUPING = "Aggregate|GlobalLimit|Sort";

  private Plans() {}

  /** Adds how the running statement produces its rows to the arguments of its write. */
  static void describeWrite(ObjectNode arguments, TopicTable table) {
    String topic = table.topic();
    QueryExecution query = running();
    arguments.put("reads_cache", countReads(query.withCachedData(), topic) < countReads(query.normalized(), topic));
    for (Object node : nodes(query.analyzed())) {
      if (node instanceof V2WriteCommand) {
        V2WriteCommand write = (V2WriteCommand) node;
        arguments.put("by_name", write.isByName()).put("narrows", narrows(write)).put("merges", readsTarget(write));
        arguments.put("is_sql", ((TreeNode<?>) node).origin().sqlText().isDefined());
        describeFilled(arguments.putArray("filled_columns"), write);
        describeOwnReads(arguments.putArray("own_reads"), write, table);
        if (readsTarget(write) && arguments.path("command").asText("MERGE").equals("MERGE")) {
          describeMerge(arguments.put("sql_name", table.name()), write);
        }
        if (write instanceof RowLevelWrite && readsTarget(write)) {
          describeSelection(arguments.putArray("selected_by"), write);
        }
      }
    }
  }

  static QueryExecution running() {
    String execution = SparkSession.active().sparkContext().getLocalProperty(SQLExecution.EXECUTION_ID_KEY());
    return execution == null ? null : SQLExecution.getQueryExecution(Long.parseLong(execution));
  }

  /** Whether this thread runs a write, and does not only explain one. */
  static boolean isWriting() {
    QueryExecution query = running();
    return query != null && query.analyzed() instanceof V2WriteCommand;
  }

  /** Whether this thread runs a query that scans the table, and not for a cache that other queries would use too. */
  static boolean isRunning(BaseTable table) {
    QueryExecution query = running();
    int scans = query == null ? 0 : countScans(query.analyzed(), table);
    return scans > 0 && countScans(query.withCachedData(), table) >= scans;
  }

  private static int countScans(LogicalPlan plan, BaseTable table) {
    int count = 0;
    for (Object node : nodes(plan)) {
      Table read = node instanceof DataSourceV2Relation ? ((DataSourceV2Relation) node).table() : null;
      // Spark loads a catalog's table again before it runs a query.
      if (read == table || (read != null && table instanceof TopicTable && read.name().equals(table.name()))) {
        count++;
      }
    }
    return count;
  }

  /** Whether the result of the running query may depend on which task reads a row. */
  static boolean dependsOnTasks() {
    for (Object node : nodes(running().analyzed())) {
      if (!((LogicalPlan) node).deterministic() || ((LogicalPlan) node).nodeName().matches(BY_TASK)
          || (node instanceof Sort && !((Sort) node).global())) {
        return true;
      }
    }
    return false;
  }

  /** Whether a scan's tasks may be those of the result. Spark reuses them for the RDD or checkpoint of that DataFrame. */
  static boolean resultKeepsTasks() {
    return keepsTasks(running().analyzed());
  }

  private static boolean keepsTasks(LogicalPlan plan) {
    if (plan.nodeName().matches(REGROUPING)) {
      return false;
    }
    for (Object child : list(plan.children())) {
      if (keepsTasks((LogicalPlan) child)) {
        return true;
      }
    }
    return plan.children().isEmpty();
  }

  /** Whether the running query's tasks reach a Python UDF, a checkpoint, or a topic, where they choose the partitions. */
  static boolean exposesTasks() {
    for (Object node : nodes(running().analyzed())) {
      Object target = node instanceof V2WriteCommand ? (Object) ((V2WriteCommand) node).table() : null;
      if (target instanceof DataSourceV2Relation && ((DataSourceV2Relation) target).table() instanceof BaseTable) {
        return true;
      }
      for (Object expression : list(((LogicalPlan) node).expressions())) {
        for (Object part : nodes(expression)) {
          if (part instanceof PythonUDF) {
            return true;
          }
        }
      }
    }
    for (StackTraceElement caller : Thread.currentThread().getStackTrace()) { // a checkpoint has the plan of a collect
      if (caller.getClassName().equals(Dataset.class.getName()) && caller.getMethodName().equals("checkpoint")) {
        return true;
      }
    }
    return false;
  }

  /** Adds the moment of each read of format("jjq") in the running write, and null for any other read of the topic. */
  static void describeFormatReads(ArrayNode reads, String topic) {
    for (Object node : nodes(running().analyzed())) {
      if (node instanceof DataSourceV2Relation) {
        DataSourceV2Relation read = (DataSourceV2Relation) node;
        if (read.table() instanceof FormatTable && ((FormatTable) read.table()).isAdapted()) {
          reads.add(((FormatTable) read.table()).moment(read.options()).endsForWrite());
        } else if (read.table() instanceof TopicTable ? ((TopicTable) read.table()).topic().equals(topic) : isFormat(read, topic)) {
          reads.addNull();
        }
      }
    }
  }

  private static boolean isFormat(DataSourceV2Relation read, String topic) {
    return read.table().name().startsWith("jjq") && read.options().containsValue(topic);
  }

  /** Adds the columns of each read of the written table, or null for a read with format("jjq"). */
  private static void describeOwnReads(ArrayNode reads, V2WriteCommand write, TopicTable target) {
    for (Object node : nodes(write.query())) {
      if (node instanceof DataSourceV2Relation) {
        DataSourceV2Relation read = (DataSourceV2Relation) node;
        if (read.table() instanceof TopicTable) {
          if (target.hasTopicOf((TopicTable) read.table())) {
            reads.add(((LogicalPlan) node).schema().json());
          }
        } else if (isFormat(read, target.topic())) {
          reads.addNull();
        }
      }
    }
  }

  /** Adds the columns that Spark has filled with nulls, because the query lacks them. A query's own NULL gets a cast. */
  private static void describeFilled(ArrayNode names, V2WriteCommand write) {
    for (Object column : list(write.query().expressions())) {
      Object value = column instanceof Alias ? (Object) ((Expression) column).children().apply(0) : null;
      if (write.isByName() && value instanceof Literal && ((Literal) value).value() == null) {
        if (!((Literal) value).dataType().typeName().equals("void")) {
          names.add(((Alias) column).name());
        }
      }
    }
  }

  /** Adds the text of a MERGE, and the columns of its source, which Spark has joined with the table. */
  private static void describeMerge(ObjectNode arguments, V2WriteCommand write) {
    scala.Option<String> sql = ((TreeNode<?>) write.query()).origin().sqlText();
    if (write instanceof RowLevelWrite) {
      describeMatch(arguments.putArray("matched_by"), ((RowLevelWrite) write).condition(), targetRead(write));
    }
    ArrayNode columns = arguments.put("sql", sql.isDefined() ? (String) sql.get() : null).putArray("merged_columns");
    for (Object node : nodes(write.query())) {
      if (node instanceof Join) {
        for (String name : ((LogicalPlan) node).schema().fieldNames()) {
          if (!name.startsWith("__row_")) {
            columns.add(name);
          }
        }
        return;
      }
    }
  }

  /** Adds the table's columns that a MERGE's condition compares for equality with values of its source. */
  private static void describeMatch(ArrayNode names, Expression condition, LogicalPlan target) {
    for (Object column : list(target.output())) {
      for (Object term : PlanNodes.conjuncts(condition)) {
        if (comparesWithSource(term, (Attribute) column, target)) {
          names.add(((Attribute) column).name());
          break;
        }
      }
    }
  }

  private static boolean comparesWithSource(Object term, Attribute column, LogicalPlan target) {
    if (!(term instanceof EqualTo || term instanceof EqualNullSafe)) {
      return false;
    }
    AttributeSet usedColumns = ((Expression) term).references();
    return usedColumns.contains(column) && !usedColumns.subsetOf(target.outputSet());
  }

  /** Adds the table's columns that the conditions of a DELETE, UPDATE or MERGE test. */
  private static void describeSelection(ArrayNode names, V2WriteCommand write) {
    List<Object> tested = nodes(((RowLevelWrite) write).condition());
    for (Object node : nodes(write.query())) {
      for (Object clause : list(((LogicalPlan) node).expressions())) {
        if (clause instanceof MergeRows.Instruction) {
          tested.addAll(nodes(((MergeRows.Instruction) clause).condition()));
        }
      }
    }
    for (Object column : list(targetRead(write).output())) {
      for (Object used : tested) {
        if (used instanceof Attribute && ((Attribute) used).exprId().equals(((Attribute) column).exprId())) {
          names.add(((Attribute) column).name());
          break;
        }
      }
    }
  }

  /** A MERGE that only inserts becomes an append. Unlike an INSERT, it reads and writes one reference to the table. */
  private static boolean readsTarget(V2WriteCommand write) {
    return targetRead(write) != null;
  }

  private static LogicalPlan targetRead(V2WriteCommand write) {
    Attribute column = (Attribute) ((LogicalPlan) write.table()).output().apply(0);
    for (Object node : nodes(write.query())) {
      if (node instanceof DataSourceV2Relation && ((LogicalPlan) node).outputSet().contains(column)) {
        return (LogicalPlan) node;
      }
    }
    return null;
  }

  /** Whether Spark casts a value to a column's type that may not hold it. */
  private static boolean narrows(V2WriteCommand write) {
    for (Object column : list(write.query().expressions())) {
      for (Object node : nodes(column)) {
        if (node instanceof Cast) {
          Cast cast = (Cast) node;
          if (cast.getTagValue(Cast.BY_TABLE_INSERTION()).isDefined()
              && !Cast.canUpCast(((Expression) cast.children().apply(0)).dataType(), cast.dataType())) {
            return true;
          }
        }
      }
    }
    return false;
  }

  /** Spark itself refreshes only the name that a statement used, but a topic has several. */
  static void refreshCaches(final String topic) {
    SparkSession session = SparkSession.active();
    CacheManager caches = session.sharedState().cacheManager();
    Object isStale = new AbstractFunction1<Object, Object>() {
      @Override public Object apply(Object cached) { return Boolean.valueOf(countReads(((CachedData) cached).plan(), topic) > 0); }
    };
    try {
      Method recache = CacheManager.class.getDeclaredMethod("recacheByCondition", SparkSession.class, Function1.class);
      recache.setAccessible(true);
      recache.invoke(caches, session, isStale);
    } catch (InvocationTargetException error) {
      // A cached query no longer fits the table. Spark has already removed the stale entries.
    } catch (ReflectiveOperationException error) {
      caches.clearCache();
    }
  }

  private static int countReads(LogicalPlan plan, String topic) {
    int count = 0;
    for (Object node : nodes(plan)) {
      Table table = node instanceof DataSourceV2Relation ? ((DataSourceV2Relation) node).table() : null;
      if (table instanceof TopicTable && ((TopicTable) table).changesWith(topic)) {
        count++;
      }
    }
    return count;
  }

  /** All nodes of a plan with its subqueries, or of an expression. */
  static List<Object> nodes(Object root) {
    List<Object> found = new ArrayList<Object>();
    found.add(root);
    for (int i = 0; i < found.size(); i++) {
      found.addAll(list(((TreeNode<?>) found.get(i)).children()));
      if (found.get(i) instanceof LogicalPlan) {
        found.addAll(list(((LogicalPlan) found.get(i)).subqueries()));
      }
    }
    return found;
  }

  static List<?> list(scala.collection.Seq<?> values) {
    return CollectionConverters.asJava(values);
  }
}
