package jjq.spark.merge;

import java.util.ArrayList;
import java.util.List;
import jjq.spark.internals.PlanNodes;
import jjq.spark.internals.RunningStatement;
import org.apache.spark.sql.catalyst.expressions.Expression;
import org.apache.spark.sql.catalyst.expressions.PythonUDF;
import org.apache.spark.sql.catalyst.expressions.SubqueryExpression;
import org.apache.spark.sql.catalyst.expressions.UserDefinedExpression;
import org.apache.spark.sql.catalyst.plans.logical.BaseEvalPython;
import org.apache.spark.sql.catalyst.plans.logical.Filter;
import org.apache.spark.sql.catalyst.plans.logical.Join;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.catalyst.plans.logical.Project;

/**
 * Removes the source's UDFs and subqueries from the target's side of a MERGE.
 *
 * <p>From `t.id = s.id` and the source's filter `is_due(s.id)`, Spark infers the filter
 * `is_due(t.id)`. If that copy gives another answer, it drops a matching row, and the MERGE inserts
 * a duplicate. Spark allows no subquery in ON, so every subquery on this side is a copy. A UDF is
 * one unless ON also calls it in a condition on the target.
 */
final class CopiedFilters {
  private static final String SUBQUERY_JOINS =
      "LeftSemi|LeftAnti|ExistenceJoin.*"; // what Spark makes of IN and EXISTS
  private static final String RUNTIME_FILTERS = "BloomFilterMightContain|DynamicPruning.*";

  private final List<Object> onFunctions = new ArrayList<Object>(); // all that ON calls
  private final List<Object> targetFunctions =
      new ArrayList<Object>(); // those in its conditions on the target
  private final boolean keepsRuntimeFilters;

  private CopiedFilters(boolean keepsRuntimeFilters) {
    this.keepsRuntimeFilters = keepsRuntimeFilters;
  }

  /**
   * Returns the same object if the side has no copies. Runtime filters would run a part of a saved
   * source again.
   */
  static LogicalPlan remove(
      LogicalPlan targetSide, LogicalPlan relation, boolean keepsRuntimeFilters) {
    CopiedFilters copies = new CopiedFilters(keepsRuntimeFilters);
    copies.collectOwnFunctions(RunningStatement.execution().analyzed(), relation);
    LogicalPlan ownSide = copies.removeFrom(targetSide);
    return ownSide.equals(targetSide) ? targetSide : ownSide;
  }

  /** Whether the target's side has a subquery, or a UDF that takes no column. */
  static boolean hasComputedConstant(LogicalPlan targetSide) {
    for (Object node : PlanNodes.nodes(targetSide)) {
      for (Object expression : PlanNodes.expressionsOf(node)) {
        boolean isConstantUdf =
            expression instanceof UserDefinedExpression
                && ((Expression) expression).references().isEmpty();
        if (isConstantUdf || expression instanceof SubqueryExpression) {
          return true;
        }
      }
    }
    return PlanNodes.has(targetSide, "Join");
  }

  /** Whether a node only filters the rows of its first child, or adds columns to them. */
  static boolean isFilterStep(LogicalPlan plan) {
    boolean addsColumns = plan instanceof Project || plan instanceof BaseEvalPython;
    return addsColumns || plan instanceof Filter || PlanNodes.isJoin(plan, SUBQUERY_JOINS);
  }

  /** In the analysed statement, ON is the condition of the join and the filter above the target. */
  private void collectOwnFunctions(LogicalPlan plan, LogicalPlan relation) {
    if (!PlanNodes.reads(plan, relation)) {
      return;
    }
    if (plan instanceof Join || plan instanceof Filter) {
      for (Object condition : PlanNodes.list(plan.expressions())) {
        for (Object term : PlanNodes.conjuncts((Expression) condition)) {
          collectOwnFunctions((Expression) term, relation);
        }
      }
    }
    for (Object child : PlanNodes.list(plan.children())) {
      collectOwnFunctions((LogicalPlan) child, relation);
    }
  }

  private void collectOwnFunctions(Expression term, LogicalPlan relation) {
    boolean isOnTarget = !term.references().intersect(relation.outputSet()).isEmpty();
    for (Object node : PlanNodes.nodes(term)) {
      if (node instanceof UserDefinedExpression) {
        onFunctions.add(functionOf(node));
        if (isOnTarget) {
          targetFunctions.add(functionOf(node));
        }
      }
    }
  }

  /**
   * A condition of ON on the source moves to the target only if Spark has replaced its columns with
   * constants.
   */
  private boolean isOwnUdf(Expression udf) {
    List<Object> functions = udf.references().isEmpty() ? onFunctions : targetFunctions;
    return functions.contains(functionOf(udf));
  }

  private static Object functionOf(Object udf) {
    return udf instanceof PythonUDF
        ? (Object) ((PythonUDF) udf).func()
        : (Object) ((UserDefinedExpression) udf).name();
  }

  private LogicalPlan removeFrom(LogicalPlan plan) {
    if (!isFilterStep(plan)) {
      return plan;
    }
    LogicalPlan child = removeFrom(PlanNodes.child(plan, 0));
    if (plan instanceof Project) {
      return new Project(
          PlanNodes.seq(ownExpressions(PlanNodes.list(((Project) plan).projectList()), child)),
          child);
    }
    if (plan instanceof Filter) {
      return withOwnConditions(((Filter) plan).condition(), child);
    }
    return plan instanceof BaseEvalPython ? withOwnUdfs((BaseEvalPython) plan, child) : child;
  }

  private LogicalPlan withOwnConditions(Expression condition, LogicalPlan child) {
    List<Object> terms = PlanNodes.conjuncts(condition);
    List<Object> ownTerms = ownExpressions(terms, child);
    if (ownTerms.isEmpty()) {
      return child;
    }
    return new Filter(
        ownTerms.size() == terms.size() ? condition : PlanNodes.allOf(ownTerms), child);
  }

  private LogicalPlan withOwnUdfs(BaseEvalPython evaluation, LogicalPlan child) {
    List<Object> udfs = new ArrayList<Object>();
    List<Object> results = new ArrayList<Object>();
    for (int i = 0; i < evaluation.udfs().size(); i++) {
      if (!isCopy((Expression) evaluation.udfs().apply(i), child)) {
        udfs.add(evaluation.udfs().apply(i));
        results.add(evaluation.resultAttrs().apply(i));
      }
    }
    if (udfs.isEmpty()) {
      return child;
    }
    Object node = PlanNodes.replace(evaluation, evaluation.udfs(), PlanNodes.seq(udfs));
    node = PlanNodes.replace(node, evaluation.resultAttrs(), PlanNodes.seq(results));
    return (LogicalPlan) PlanNodes.withChildren(node, new Object[] {child});
  }

  private List<Object> ownExpressions(List<?> expressions, LogicalPlan child) {
    List<Object> ownExpressions = new ArrayList<Object>();
    for (Object expression : expressions) {
      if (!isCopy((Expression) expression, child)) {
        ownExpressions.add(expression);
      }
    }
    return ownExpressions;
  }

  private boolean isCopy(Expression expression, LogicalPlan child) {
    if (PlanNodes.has(expression, RUNTIME_FILTERS)) {
      return !keepsRuntimeFilters;
    }
    for (Object node : PlanNodes.nodes(expression)) {
      if (node instanceof UserDefinedExpression && !isOwnUdf((Expression) node)) {
        return true;
      }
    }
    boolean usesRemovedResult = !expression.references().subsetOf(child.outputSet());
    return usesRemovedResult || SubqueryExpression.hasSubquery(expression);
  }
}
