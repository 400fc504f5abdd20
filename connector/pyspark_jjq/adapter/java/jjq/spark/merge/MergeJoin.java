package jjq.spark.merge;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashSet;
import java.util.List;
import jjq.spark.host.Call;
import jjq.spark.internals.PlanNodes;
import jjq.spark.read.TopicScan;
import org.apache.spark.sql.catalyst.expressions.Attribute;
import org.apache.spark.sql.catalyst.expressions.Cast;
import org.apache.spark.sql.catalyst.expressions.EqualNullSafe;
import org.apache.spark.sql.catalyst.expressions.EqualTo;
import org.apache.spark.sql.catalyst.expressions.EvalMode;
import org.apache.spark.sql.catalyst.expressions.Expression;
import org.apache.spark.sql.catalyst.expressions.NamedExpression;
import org.apache.spark.sql.catalyst.plans.logical.BaseEvalPython;
import org.apache.spark.sql.catalyst.plans.logical.Filter;
import org.apache.spark.sql.catalyst.plans.logical.Join;
import org.apache.spark.sql.catalyst.plans.logical.LocalRelation$;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.catalyst.plans.logical.Project;
import org.apache.spark.sql.catalyst.plans.logical.Repartition;
import org.apache.spark.sql.connector.read.Scan;
import org.apache.spark.sql.execution.datasources.v2.DataSourceV2ScanRelation;
import org.apache.spark.sql.internal.SQLConf;
import org.apache.spark.sql.types.IntegralType;
import org.apache.spark.sql.types.StructType;
import scala.Option;

/**
 * The join of a MERGE's source and target. Its keys are the target's columns that ON equates with
 * the source's values.
 */
final class MergeJoin {
  // What Spark makes of IN and EXISTS.
  private static final String SUBQUERY_JOINS = "LeftSemi|LeftAnti|ExistenceJoin.*";

  final TopicScan scan;
  final Join join;
  final MergeSource source;
  private final int targetSide;
  private final LogicalPlan relation; // the leaf with that scan
  private final JsonNode rules; // see describe_target in merges.py
  private final List<Object> sourceColumns; // followed by the computed keys
  private final List<Object> conditions = new ArrayList<Object>();
  private final List<Object> keyExpressions = new ArrayList<Object>();
  private final ArrayNode nullSafeNames = Call.JSON.createArrayNode();
  private StructType keySchema = new StructType();

  @SuppressWarnings("cast")
  private MergeJoin(Join join, int targetSide, DataSourceV2ScanRelation relation) {
    this.join = join;
    this.targetSide = targetSide;
    this.relation = relation;
    scan = (TopicScan) relation.scan();
    rules = new Call("merge_target", scan.request()).answer();
    source = new MergeSource(PlanNodes.child(join, 1 - targetSide));
    sourceColumns = new ArrayList<Object>(PlanNodes.list(source.plan.output()));
    for (Object condition : PlanNodes.conjuncts((Expression) join.condition().get())) {
      conditions.add(takeKey((Expression) condition));
    }
  }

  /**
   * Finds the joins in which one side scans the written table, and loses its rows without a match.
   */
  static List<Object> findAll(LogicalPlan plan, LogicalPlan table) {
    List<Object> joins = new ArrayList<Object>();
    String[] droppingTypes = {"Inner|RightOuter", "Inner|LeftAnti"}; // by side
    for (int side = 0; side < 2; side++) {
      boolean dropsRows =
          PlanNodes.isJoin(plan, droppingTypes[side]) && ((Join) plan).condition().isDefined();
      DataSourceV2ScanRelation relation =
          dropsRows ? targetRelation(PlanNodes.child(plan, side), table) : null;
      if (relation != null) {
        joins.add(new MergeJoin((Join) plan, side, relation));
        return joins;
      }
    }
    for (Object child : PlanNodes.list(plan.children())) {
      joins.addAll(findAll((LogicalPlan) child, table));
    }
    return joins;
  }

  /**
   * Spark applies a rule until the plan stays the same, so this ignores a scan that the rule has
   * already handled.
   */
  private static DataSourceV2ScanRelation targetRelation(LogicalPlan plan, LogicalPlan table) {
    boolean addsColumns = plan instanceof Project || plan instanceof BaseEvalPython;
    if (addsColumns || plan instanceof Filter || PlanNodes.isJoin(plan, SUBQUERY_JOINS)) {
      return targetRelation(PlanNodes.child(plan, 0), table);
    }
    Object scan =
        plan instanceof DataSourceV2ScanRelation
            ? (Object) ((DataSourceV2ScanRelation) plan).scan()
            : null;
    if (!(scan instanceof TopicScan) || ((TopicScan) scan).hasMergeNote()) {
      return null;
    }
    return PlanNodes.reads(plan, table) ? (DataSourceV2ScanRelation) plan : null;
  }

  /**
   * Records the condition's key, if it has one, and returns the condition that the rebuilt join
   * tests.
   */
  private Expression takeKey(Expression condition) {
    if (!(condition instanceof EqualTo || condition instanceof EqualNullSafe)) {
      return condition;
    }
    Object[] operands = PlanNodes.list(condition.children()).toArray();
    for (int i = 0; i < 2; i++) {
      Attribute column = keyColumn((Expression) operands[i]);
      if (column != null && isSourceValue((Expression) operands[1 - i])) {
        operands[1 - i] = savedColumn((Expression) operands[1 - i]);
        addKey(column, (Expression) operands[1 - i], condition instanceof EqualNullSafe);
        return (Expression) PlanNodes.withChildren(condition, operands);
      }
    }
    return condition;
  }

  /**
   * Returns the target's column that an operand is, perhaps as a wider integer. Returns null if it
   * cannot be a new key.
   */
  @SuppressWarnings("cast")
  private Attribute keyColumn(Expression operand) {
    if (operand instanceof Cast && operand.dataType() instanceof IntegralType) {
      Expression child = (Expression) operand.children().apply(0);
      boolean isWidened =
          child.dataType() instanceof IntegralType
              && Cast.canUpCast(child.dataType(), operand.dataType());
      return isWidened ? keyColumn(child) : null;
    }
    for (Object output : PlanNodes.list(relation.output())) {
      Attribute column = (Attribute) output; // it has the table's spelling of the name
      if (operand instanceof Attribute && ((Attribute) operand).exprId().equals(column.exprId())) {
        return isComparable(column.name()) && !hasKey(column.name()) ? column : null;
      }
    }
    return null;
  }

  private boolean isComparable(String name) {
    for (JsonNode comparableName : rules.get("comparable")) {
      if (comparableName.asText().equals(name)) {
        return true;
      }
    }
    return false;
  }

  private boolean isSourceValue(Expression operand) {
    return !operand.references().isEmpty()
        && operand.references().subsetOf(source.plan.outputSet());
  }

  /** A computed key is saved with its row, so that the join cannot get another value from a UDF. */
  private Expression savedColumn(Expression value) {
    if (value instanceof Attribute) {
      return value;
    }
    NamedExpression column = PlanNodes.alias(value, "__merge_key_" + keyExpressions.size());
    sourceColumns.add(column);
    return (Expression) column.toAttribute();
  }

  /** A value that does not fit the column matches no row, and becomes null. */
  private void addKey(Attribute column, Expression value, boolean isNullSafe) {
    keyExpressions.add(
        new Cast(value, ((Expression) column).dataType(), Option.apply("UTC"), EvalMode.TRY()));
    keySchema = keySchema.add(column.name(), ((Expression) column).dataType());
    if (isNullSafe) {
      nullSafeNames.add(column.name());
    }
  }

  private boolean hasKey(String name) {
    return keySchema.getFieldIndex(name).isDefined();
  }

  boolean hasKeys() {
    return !keyExpressions.isEmpty();
  }

  List<Object> keyExpressions() {
    return keyExpressions;
  }

  StructType keySchema() {
    return keySchema;
  }

  long maxKeys() {
    return rules.get("max_keys").asLong();
  }

  ObjectNode request() {
    ObjectNode request = scan.request();
    request.set("null_safe", nullSafeNames);
    return request;
  }

  LogicalPlan sourceWithKeys() {
    return new Project(PlanNodes.seq(sourceColumns), source.plan);
  }

  LogicalPlan target() {
    return PlanNodes.child(join, targetSide);
  }

  boolean targetCallsUdf() {
    return !MergeSource.udfsOf(target()).isEmpty();
  }

  /** Spark allows no subquery in ON, so this one comes from the source. */
  boolean targetHasSubquery() {
    return !target().subqueriesAll().isEmpty() || PlanNodes.has(target(), "Join");
  }

  /**
   * Returns the target of the same join in another plan, with this one's column IDs, which differ
   * for the fields of structs. Returns null unless the two have divided ON alike.
   */
  @SuppressWarnings("cast")
  LogicalPlan targetFrom(MergeJoin other) {
    List<Object> names = Arrays.asList((Object[]) target().schema().fieldNames());
    boolean isSameJoin =
        join.joinType().equals(other.join.joinType())
            && conditionText().equals(other.conditionText())
            && Arrays.equals(names.toArray(), (Object[]) other.target().schema().fieldNames())
            && new HashSet<Object>(names).size() == names.size();
    if (!isSameJoin) {
      return null;
    }
    List<Object> columns = new ArrayList<Object>(PlanNodes.list(other.target().output()));
    for (int i = 0; i < columns.size(); i++) {
      Attribute ownColumn = (Attribute) target().output().apply(i);
      if (!ownColumn.exprId().equals(((Attribute) columns.get(i)).exprId())) {
        columns.set(
            i, PlanNodes.alias((Expression) columns.get(i), ownColumn.name(), ownColumn.exprId()));
      }
    }
    return new Project(PlanNodes.seq(columns), other.target());
  }

  /** ON as far as the join tests it, without the IDs of its columns. */
  private String conditionText() {
    return join.condition().get().toString().replaceAll("#[0-9]+", "");
  }

  /** Returns the rest of the statement, which can only be inspected. */
  LogicalPlan removeFrom(LogicalPlan statement) {
    return PlanNodes.substitute(statement, join, LocalRelation$.MODULE$.apply(new StructType()));
  }

  /**
   * Whether the rest of the statement may share a step with the source, which saving it would run a
   * second time.
   */
  boolean sharesSource(LogicalPlan statement) {
    return source.maySharePlanWith(removeFrom(statement));
  }

  /**
   * Whether this join has only a part of the source, which another part may prune or share a step
   * with. Spark also moves merged subqueries out of the source.
   */
  boolean needsRestOfSource(LogicalPlan statement) {
    boolean isPartial =
        statement.collectLeaves().size() > ((LogicalPlan) join).collectLeaves().size();
    return PlanNodes.has(source.plan, "CTERelationRef")
        || (isPartial && (source.hasPruning() || sharesSource(statement)));
  }

  /**
   * Whether Spark can broadcast the target, and so prune the source or read a large one without a
   * shuffle.
   */
  boolean gainsFromBroadcast() {
    // Spark adds a hint if it must check that each of the target's rows has at most one match.
    if (!join.hint().isEmpty()) {
      return false;
    }
    long maxBytes = SQLConf.get().autoBroadcastJoinThreshold();
    boolean isCostlyToSave =
        MergeSource.isPrunedBy(source.plan, relation) || source.knownInputBytes() > maxBytes;
    return isCostlyToSave && target().stats().sizeInBytes().doubleValue() <= maxBytes;
  }

  /** Says how the target may be read, while the source's keys are unknown. */
  String describeMethods() {
    boolean hasWholeKey = rules.get("key").size() > 0;
    for (JsonNode name : rules.get("key")) {
      hasWholeKey &= hasKey(name.asText());
    }
    return describe(hasWholeKey ? "lookup or filter" : "filter");
  }

  String describe(String method) {
    return method + " by " + String.join(", ", (CharSequence[]) keySchema.fieldNames());
  }

  /** Returns the join of the saved source with another scan of the target. */
  LogicalPlan rebuild(LogicalPlan savedSource, Scan targetScan, boolean inOneTask) {
    Object[] sides = new Object[2];
    Object newRelation = PlanNodes.replace(relation, scan, targetScan);
    sides[targetSide] = PlanNodes.substitute(target(), relation, newRelation);
    sides[1 - targetSide] = savedSource;
    for (int side = 0; inOneTask && side < 2; side++) {
      sides[side] = new Repartition(1, false, (LogicalPlan) sides[side]);
    }
    Object newJoin =
        PlanNodes.replace(join, join.condition(), Option.apply(PlanNodes.allOf(conditions)));
    return new Project(
        PlanNodes.seq(PlanNodes.list(join.output())),
        (LogicalPlan) PlanNodes.withChildren(newJoin, sides));
  }
}
