package jjq.spark.merge;

import java.util.ArrayList;
import java.util.List;
import jjq.spark.internals.PlanNodes;
import jjq.spark.internals.RunningQuery;
import org.apache.spark.sql.catalyst.expressions.AttributeSet;
import org.apache.spark.sql.catalyst.expressions.DynamicPruningSubquery;
import org.apache.spark.sql.catalyst.expressions.Expression;
import org.apache.spark.sql.catalyst.expressions.SubqueryExpression;
import org.apache.spark.sql.catalyst.optimizer.CollapseProject;
import org.apache.spark.sql.catalyst.plans.logical.Filter;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.catalyst.plans.logical.Union;
import org.apache.spark.sql.execution.columnar.CachedRDDBuilder;
import org.apache.spark.sql.execution.columnar.InMemoryRelation;

/**
 * The source's side of a MERGE's join: the part of it that can be saved, and what saving it would
 * change.
 */
final class MergeSource {
  private static final double UNKNOWN_BYTES =
      1e15; // Spark reports an unknown size as some share of the largest long

  final LogicalPlan plan;
  final LogicalPlan savedPlan;
  final DeferredColumns deferredColumns;

  MergeSource(LogicalPlan plan, AttributeSet joinedColumns) {
    this.plan = plan;
    deferredColumns = new DeferredColumns(joinedColumns);
    savedPlan = mustRunOnce() ? deferredColumns.deferFrom(CollapseProject.apply(plan)) : plan;
  }

  /**
   * Whether the source may call users' functions, which can have state. An RDD hides them, unless
   * it is a micro-batch.
   */
  boolean mustRunOnce() {
    if (hasUdf(plan)) {
      return true;
    }
    return PlanNodes.has(plan, "LogicalRDD")
        && (RunningQuery.current() == null || hasUdf(RunningQuery.plan()));
  }

  static boolean hasUdf(LogicalPlan plan) {
    return PlanNodes.includesUdf(allExpressions(plan));
  }

  /**
   * Whether a step with a UDF occurs twice, or an RDD may be shuffled twice alike. Spark can then
   * reuse the result.
   */
  boolean repeatsStep() {
    List<Object> steps = new ArrayList<Object>();
    for (Object node : PlanNodes.nodes(plan)) {
      if (PlanNodes.includesUdf(PlanNodes.expressionsOf(node))) {
        steps.add(node);
      } else if (!(node instanceof Union) && !CopiedFilters.isFilterStep((LogicalPlan) node)) {
        steps.addAll(inputsWithRdd((LogicalPlan) node));
      }
    }
    for (int i = 0; i < steps.size(); i++) {
      for (Object earlierStep : steps.subList(0, i)) {
        if (((LogicalPlan) earlierStep).sameResult((LogicalPlan) steps.get(i))) {
          return true;
        }
      }
    }
    return false;
  }

  private static List<Object> inputsWithRdd(LogicalPlan node) {
    List<Object> inputs = new ArrayList<Object>();
    for (Object input : PlanNodes.list(node.children())) {
      if (PlanNodes.has(input, "LogicalRDD")) {
        inputs.add(input);
      }
    }
    return inputs;
  }

  private static List<Object> allExpressions(LogicalPlan plan) {
    List<Object> expressions = new ArrayList<Object>();
    for (Object node : PlanNodes.nodes(plan)) {
      expressions.addAll(PlanNodes.expressionsOf(node));
    }
    return expressions;
  }

  /**
   * Whether another plan reads the same input, so that Spark may reuse a step whose second run
   * could differ.
   */
  boolean maySharePlanWith(LogicalPlan otherPlan) {
    if (plan.deterministic() && !hasUdf(plan)) {
      return false;
    }
    for (Object otherLeaf : leaves(otherPlan)) {
      for (Object leaf : leaves(plan)) {
        if (((LogicalPlan) leaf).sameResult((LogicalPlan) otherLeaf)) {
          return true;
        }
      }
    }
    return false;
  }

  /** Includes the leaves of subqueries. */
  private static List<Object> leaves(LogicalPlan root) {
    List<Object> leaves = new ArrayList<Object>();
    for (Object node : PlanNodes.nodes(root)) {
      if (((LogicalPlan) node).children().isEmpty()) {
        leaves.add(node);
      }
    }
    return leaves;
  }

  /**
   * Whether the source computes the metrics of `observe`, which Spark takes from the statement's
   * own plan.
   */
  boolean isObserved() {
    for (Object leaf : leaves(plan)) {
      CachedRDDBuilder cache =
          leaf instanceof InMemoryRelation ? ((InMemoryRelation) leaf).cacheBuilder() : null;
      if (cache != null
          && PlanNodes.has(cache.logicalPlan(), "CollectMetrics")
          && !cache.isCachedColumnBuffersLoaded()) {
        return true;
      }
    }
    return PlanNodes.has(plan, "CollectMetrics");
  }

  /** Returns the size of the inputs whose size Spark knows. */
  double knownInputBytes() {
    double totalBytes = 0;
    for (Object leaf : PlanNodes.list(plan.collectLeaves())) {
      double bytes = ((LogicalPlan) leaf).stats().sizeInBytes().doubleValue();
      if (bytes < UNKNOWN_BYTES) {
        totalBytes += bytes;
      }
    }
    return totalBytes;
  }

  boolean hasPruning() {
    for (Object expression : allExpressions(plan)) {
      if (expression instanceof DynamicPruningSubquery) {
        return true;
      }
    }
    return false;
  }

  /** Whether the target's rows decide which partitions of a plan's inputs Spark skips. */
  static boolean isPrunedBy(LogicalPlan plan, LogicalPlan relation) {
    for (Object expression : allExpressions(plan)) {
      if (prunesBy(expression, relation)) {
        return true;
      }
    }
    return false;
  }

  private static boolean prunesBy(Object filter, LogicalPlan relation) {
    return filter instanceof DynamicPruningSubquery
        && PlanNodes.reads(((DynamicPruningSubquery) filter).buildQuery(), relation);
  }

  /**
   * Returns the source for a changed target. Spark prunes only by a plan that equals the broadcast
   * side of the join.
   */
  LogicalPlan prunedBy(LogicalPlan targetSide, LogicalPlan relation) {
    LogicalPlan source = plan;
    for (Object node :
        PlanNodes.nodes(
            plan)) { // parents come first, so a substitution leaves the later nodes in place
      if (node instanceof Filter) {
        source =
            PlanNodes.substitute(source, node, withPruning((Filter) node, targetSide, relation));
      }
    }
    return source;
  }

  private static Filter withPruning(Filter filter, LogicalPlan targetSide, LogicalPlan relation) {
    List<Object> terms = PlanNodes.conjuncts(filter.condition());
    Filter newFilter = filter;
    for (int i = 0; i < terms.size(); i++) {
      if (prunesBy(terms.get(i), relation)) {
        Expression pruning = ((SubqueryExpression) terms.get(i)).withNewPlan(targetSide);
        terms.set(i, pruning.resolved() ? (Object) pruning : terms.get(i));
        newFilter = new Filter(PlanNodes.allOf(terms), PlanNodes.child(filter, 0));
      }
    }
    return newFilter;
  }
}
