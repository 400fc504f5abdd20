package jjq.spark.stream;

import com.fasterxml.jackson.databind.node.ArrayNode;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import jjq.spark.host.Call;
import jjq.spark.internals.PlanNodes;
import jjq.spark.internals.RunningQuery;
import org.apache.spark.sql.catalyst.expressions.Alias;
import org.apache.spark.sql.catalyst.expressions.Attribute;
import org.apache.spark.sql.catalyst.expressions.Expression;
import org.apache.spark.sql.catalyst.expressions.GetStructField;
import org.apache.spark.sql.catalyst.expressions.NamedExpression;
import org.apache.spark.sql.catalyst.plans.logical.Aggregate;
import org.apache.spark.sql.catalyst.plans.logical.CTERelationDef;
import org.apache.spark.sql.catalyst.plans.logical.Generate;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.catalyst.plans.logical.Project;
import org.apache.spark.sql.catalyst.plans.logical.Union;
import org.apache.spark.sql.execution.datasources.v2.StreamingDataSourceV2ScanRelation;
import org.apache.spark.sql.types.NumericType;
import org.apache.spark.sql.types.StructType;

/**
 * The columns and struct fields of a stream whose values reach the query's sink. If those are all
 * of them, the query is a copy, and read/new_columns.py stops it at a new column.
 *
 * <p>This differs from {@link UsedColumns}: a column that only a filter, a join's condition or a
 * grouping needs is used, but not passed on. An unknown operator passes on all of its input.
 *
 * <p>A path is a list of names. The sources of a column are the paths that it is computed from.
 */
final class PassedColumns {
  private final TopicStream stream;
  private final Map<Object, String> scanNames = new HashMap<Object, String>(); // by expression ID
  private final Set<Object> passed = new LinkedHashSet<Object>();

  private PassedColumns(TopicStream stream) {
    this.stream = stream;
  }

  /** Returns the paths as JSON, or null if the query's plan is unknown. */
  static ArrayNode of(TopicStream stream) {
    if (RunningQuery.current() == null) {
      return null;
    }
    LogicalPlan plan = RunningQuery.plan();
    if (plan.nodeName().startsWith("WriteToMicroBatch")) {
      plan = PlanNodes.child(plan, 0);
    }
    PassedColumns columns = new PassedColumns(stream);
    columns.passed.addAll(allOf(columns.outputSources(plan)));
    if (columns.scanNames.isEmpty()) {
      return null;
    }
    return (ArrayNode) (Object) Call.JSON.valueToTree(columns.passed);
  }

  /** Returns the sources of each column of a plan's output, by expression ID. */
  @SuppressWarnings("cast")
  private Map<Object, Object> outputSources(LogicalPlan node) {
    if (node instanceof StreamingDataSourceV2ScanRelation
        && ((StreamingDataSourceV2ScanRelation) node).stream() == stream) {
      return scanSources(node);
    }
    if (node instanceof Union) {
      return unionSources(node);
    }
    Map<Object, Object> input = new HashMap<Object, Object>();
    for (Object child : PlanNodes.list(node.children())) {
      input.putAll(outputSources((LogicalPlan) child));
    }
    if (node instanceof CTERelationDef) { // its references have columns with other IDs
      passed.addAll(allOf(input));
    }
    Map<Object, Object> output = new HashMap<Object, Object>();
    if (node instanceof Project || node instanceof Aggregate) {
      for (Object column : PlanNodes.list(node.expressions())) {
        if (column instanceof NamedExpression && (node instanceof Project || keepsValues(column))) {
          Set<Object> sources = new HashSet<Object>(sources((Expression) column, input));
          sources.addAll(replacedSources(node, (NamedExpression) column, input));
          output.put(((NamedExpression) column).exprId(), sources);
        }
      }
      return output;
    }
    Set<Object> newColumnSources =
        node instanceof Generate
            ? sources((Expression) ((Generate) node).generator(), input)
            : allOf(input);
    Set<Object> inputIds = inputIds(node);
    for (Object column : PlanNodes.list(node.output())) {
      Object id = ((Attribute) column).exprId();
      if (!inputIds.contains(id)) {
        output.put(id, newColumnSources);
      } else if (input.containsKey(id)) {
        output.put(id, input.get(id));
      }
    }
    return output;
  }

  /** A query that replaces a column with withColumn is still a copy, so that column counts too. */
  private Set<Object> replacedSources(
      LogicalPlan node, NamedExpression column, Map<Object, Object> input) {
    if (node instanceof Project && column instanceof Alias) {
      for (Object inputColumn : PlanNodes.list(PlanNodes.child(node, 0).output())) {
        if (((Attribute) inputColumn).name().equalsIgnoreCase(column.name())) {
          return sources((Expression) inputColumn, input);
        }
      }
    }
    return new HashSet<Object>();
  }

  private Map<Object, Object> scanSources(LogicalPlan scan) {
    Map<Object, Object> output = new HashMap<Object, Object>();
    for (Object attribute : PlanNodes.list(scan.output())) {
      Attribute column = (Attribute) attribute;
      scanNames.put(column.exprId(), column.name());
      Set<Object> sources = new HashSet<Object>();
      sources.add(path(column));
      output.put(column.exprId(), sources);
    }
    return output;
  }

  /** A union matches the columns of its inputs by position. */
  @SuppressWarnings("unchecked")
  private Map<Object, Object> unionSources(LogicalPlan union) {
    Map<Object, Object> output = new HashMap<Object, Object>();
    List<?> columns = PlanNodes.list(union.output());
    for (Object child : PlanNodes.list(union.children())) {
      Map<Object, Object> input = outputSources((LogicalPlan) child);
      List<?> childColumns = PlanNodes.list(((LogicalPlan) child).output());
      for (int i = 0; i < columns.size(); i++) {
        Object id = ((Attribute) columns.get(i)).exprId();
        output.putIfAbsent(id, new HashSet<Object>());
        ((Set<Object>) output.get(id)).addAll(sources((Expression) childColumns.get(i), input));
      }
    }
    return output;
  }

  /** Whether an aggregation's column can hold a row, as max_by(struct(*), time) does. */
  private static boolean keepsValues(Object column) {
    return column instanceof Alias
        && PlanNodes.has(column, "AggregateExpression")
        && !(((Expression) column).dataType() instanceof NumericType);
  }

  @SuppressWarnings("unchecked")
  private Set<Object> sources(Expression expression, Map<Object, Object> input) {
    Set<Object> sources = new HashSet<Object>();
    if (expression instanceof Attribute) {
      Object known = input.get(((Attribute) expression).exprId());
      return known == null ? sources : (Set<Object>) known;
    }
    List<Object> fieldPath = path(expression);
    if (fieldPath != null) {
      sources.add(fieldPath);
      return sources;
    }
    for (Object child : PlanNodes.list(expression.children())) {
      sources.addAll(sources((Expression) child, input));
    }
    return sources;
  }

  /** Returns the path of the stream's column or field that an expression names, or null. */
  @SuppressWarnings("cast")
  private List<Object> path(Expression expression) {
    if (expression instanceof Attribute) {
      Object name = scanNames.get(((Attribute) expression).exprId());
      if (name == null) {
        return null;
      }
      List<Object> path = new ArrayList<Object>();
      path.add(name);
      return path;
    }
    if (!(expression instanceof GetStructField)) {
      return null;
    }
    Expression struct = (Expression) expression.children().apply(0);
    List<Object> path = path(struct);
    if (path != null) {
      int ordinal = ((GetStructField) expression).ordinal();
      path.add(((StructType) struct.dataType()).fields()[ordinal].name());
    }
    return path;
  }

  private static Set<Object> inputIds(LogicalPlan node) {
    Set<Object> ids = new HashSet<Object>();
    for (Object child : PlanNodes.list(node.children())) {
      for (Object column : PlanNodes.list(((LogicalPlan) child).output())) {
        ids.add(((Attribute) column).exprId());
      }
    }
    return ids;
  }

  @SuppressWarnings("unchecked")
  private static Set<Object> allOf(Map<Object, Object> sourcesById) {
    Set<Object> paths = new HashSet<Object>();
    for (Object sources : sourcesById.values()) {
      paths.addAll((Set<Object>) sources);
    }
    return paths;
  }
}
