package jjq.spark.stream;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import jjq.spark.internals.PlanNodes;
import jjq.spark.internals.RunningQuery;
import jjq.spark.table.StructFields;
import org.apache.spark.sql.catalyst.expressions.Attribute;
import org.apache.spark.sql.catalyst.expressions.Expression;
import org.apache.spark.sql.catalyst.expressions.GetStructField;
import org.apache.spark.sql.catalyst.expressions.IsNotNull;
import org.apache.spark.sql.catalyst.expressions.IsNull;
import org.apache.spark.sql.catalyst.plans.logical.Aggregate;
import org.apache.spark.sql.catalyst.plans.logical.EventTimeWatermark;
import org.apache.spark.sql.catalyst.plans.logical.Filter;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.catalyst.plans.logical.Project;
import org.apache.spark.sql.execution.datasources.v2.StreamingDataSourceV2ScanRelation;
import org.apache.spark.sql.internal.SQLConf;
import org.apache.spark.sql.types.StructField;
import org.apache.spark.sql.types.StructType;

/**
 * The columns and struct fields of a stream that a micro-batch uses. Spark prunes no stream, but
 * its optimizer puts a projection below each operator that needs fewer columns.
 *
 * <p>A column is followed from the scan through projections, filters, watermarks and aggregates. If
 * it reaches any other operator or the sink, all of it is read. Each micro-batch is examined,
 * because plans can depend on the current time.
 */
final class UsedColumns {
  private static final String SETTING = "spark.jjq.pruneStreams";

  private final Map<String, UsedColumns> fields =
      new HashMap<String, UsedColumns>(); // those with any use
  private boolean isWhole;

  /** Returns the used part of a stream's schema, which is all of it when in doubt. */
  static StructType of(TopicStream stream, StructType schema) {
    String setting = SQLConf.get().getConfString(SETTING, "true").trim();
    if (!setting.matches("(?i)true|false")) {
      throw new IllegalArgumentException(SETTING + " must be true or false, not '" + setting + "'");
    }
    LogicalPlan plan = setting.equalsIgnoreCase("true") ? RunningQuery.optimizedBatch() : null;
    if (plan == null) {
      return schema;
    }
    int scans = 0;
    for (Object node :
        PlanNodes.nodes(plan)) { // includes subqueries, which `follow` does not enter
      scans += isScan(node, stream) ? 1 : 0;
    }
    UsedColumns used = new UsedColumns();
    List<Object> followed = new ArrayList<Object>();
    useWhole(used.follow(plan, stream, schema, followed), used);
    return scans == 0 || followed.size() != scans ? schema : used.select(schema);
  }

  private static boolean isScan(Object node, TopicStream stream) {
    return node instanceof StreamingDataSourceV2ScanRelation
        && ((StreamingDataSourceV2ScanRelation) node).stream() == stream;
  }

  /**
   * Records the uses in a plan, and returns the stream's columns that its output has unchanged, by
   * their IDs.
   */
  private Map<Object, String> follow(
      LogicalPlan node, TopicStream stream, StructType schema, List<Object> scans) {
    Map<Object, String> below = new HashMap<Object, String>();
    if (isScan(node, stream)) {
      scans.add(node);
      List<?> output = PlanNodes.list(node.output());
      for (int i = 0; i < output.size() && i < schema.length(); i++) {
        below.put(((Attribute) output.get(i)).exprId(), schema.fields()[i].name());
        if (!((Expression) output.get(i)).nullable()) { // see `select`
          field(schema.fields()[i].name()).isWhole = true;
        }
      }
      return below;
    }
    boolean isKnown =
        node instanceof Project
            || node instanceof Filter
            || node instanceof EventTimeWatermark
            || node instanceof Aggregate;
    for (Object child : PlanNodes.list(node.children())) {
      below = follow((LogicalPlan) child, stream, schema, scans);
      if (!isKnown) {
        useWhole(below, this);
      }
    }
    Map<Object, String> passed = new HashMap<Object, String>();
    for (Object each :
        isKnown ? PlanNodes.list(node.expressions()) : (List<?>) new ArrayList<Object>()) {
      Object id = each instanceof Attribute ? (Object) ((Attribute) each).exprId() : null;
      if (node instanceof Project && below.containsKey(id)) {
        passed.put(id, below.get(id));
      } else {
        use((Expression) each, below);
      }
    }
    return node instanceof Filter || node instanceof EventTimeWatermark ? below : passed;
  }

  private static void useWhole(Map<Object, String> columns, UsedColumns used) {
    for (Object name : columns.values()) {
      used.field((String) name).isWhole = true;
    }
  }

  private void use(Expression expression, Map<Object, String> columns) {
    UsedColumns part = part(expression, columns);
    if (part != null) {
      part.isWhole = true;
      return;
    }
    boolean testsNull =
        expression instanceof IsNull
            || expression instanceof IsNotNull; // needs no field of a struct
    for (Object child : PlanNodes.list(expression.children())) {
      if (!testsNull || part((Expression) child, columns) == null) {
        use((Expression) child, columns);
      }
    }
  }

  /** Records and returns the column or nested field that an expression names, or returns null. */
  @SuppressWarnings("cast")
  private UsedColumns part(Expression expression, Map<Object, String> columns) {
    if (expression instanceof Attribute) {
      String name = (String) columns.get(((Attribute) expression).exprId());
      return name == null ? null : field(name);
    }
    if (!(expression instanceof GetStructField)) {
      return null;
    }
    Expression struct = (Expression) expression.children().apply(0);
    UsedColumns parent = part(struct, columns);
    return parent == null
        ? null
        : parent.field(
            ((StructType) struct.dataType())
                .fields()[((GetStructField) expression).ordinal()].name());
  }

  @SuppressWarnings("cast")
  private UsedColumns field(String name) {
    fields.putIfAbsent(name, new UsedColumns());
    return (UsedColumns) fields.get(name);
  }

  /** Generated code does not check a field without nulls for null, so that is always read. */
  @SuppressWarnings("cast")
  private StructType select(StructType schema) {
    StructType kept = new StructType();
    for (StructField whole : schema.fields()) {
      UsedColumns used = (UsedColumns) fields.get(whole.name());
      if (!whole.nullable()
          || (used != null && (used.isWhole || !(whole.dataType() instanceof StructType)))) {
        kept = kept.add(whole);
      } else if (used != null) {
        StructType struct = (StructType) whole.dataType();
        if (used.fields.isEmpty() && struct.length() > 0) { // a struct needs a field to have nulls
          used.field(struct.fields()[0].name());
        }
        kept =
            kept.add(
                StructFields.narrowed(
                    whole,
                    new StructField(whole.name(), used.select(struct), true, whole.metadata())));
      }
    }
    return kept;
  }
}
