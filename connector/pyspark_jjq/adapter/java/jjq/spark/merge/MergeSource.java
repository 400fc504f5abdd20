package jjq.spark.merge;

import java.util.ArrayList;
import java.util.List;
import jjq.spark.internals.PlanNodes;
import jjq.spark.internals.RunningQuery;
import org.apache.spark.sql.catalyst.expressions.DynamicPruningSubquery;
import org.apache.spark.sql.catalyst.expressions.PythonFuncExpression;
import org.apache.spark.sql.catalyst.expressions.ScalaUDF;
import org.apache.spark.sql.catalyst.expressions.UserDefinedExpression;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.execution.columnar.CachedRDDBuilder;
import org.apache.spark.sql.execution.columnar.InMemoryRelation;

/** The source's side of a MERGE's join, and what saving it would change. */
final class MergeSource {
  private static final double UNKNOWN_BYTES =
      1e15; // Spark reports an unknown size as some share of the largest long

  final LogicalPlan plan;

  MergeSource(LogicalPlan plan) {
    this.plan = plan;
  }

  /** Returns the calls of UDFs in a plan and its subqueries. */
  static List<Object> udfsOf(LogicalPlan plan) {
    return udfsAmong(allExpressions(plan));
  }

  private static List<Object> udfsAmong(List<Object> expressions) {
    List<Object> udfs = new ArrayList<Object>();
    for (Object expression : expressions) {
      if (expression instanceof UserDefinedExpression) {
        udfs.add(expression);
      }
    }
    return udfs;
  }

  /** A micro-batch is an RDD, so its UDFs are in the plan of its streaming query. */
  private List<Object> udfsWithMicroBatch() {
    List<Object> udfs = udfsOf(plan);
    if (PlanNodes.has(plan, "LogicalRDD") && RunningQuery.current() != null) {
      udfs.addAll(udfsOf(RunningQuery.plan()));
    }
    return udfs;
  }

  /** Whether the source calls a UDF, or reads an RDD, which may hide users' functions. */
  boolean mayCallUserCode() {
    boolean readsRdd = PlanNodes.has(plan, "LogicalRDD") && RunningQuery.current() == null;
    return readsRdd || !udfsWithMicroBatch().isEmpty();
  }

  /** Whether a UDF is marked nondeterministic. Its arguments, such as `rand()`, do not count. */
  boolean hasNondeterministicUdf() {
    for (Object udf : udfsWithMicroBatch()) {
      if (udf instanceof PythonFuncExpression && !((PythonFuncExpression) udf).udfDeterministic()) {
        return true;
      }
      if (udf instanceof ScalaUDF && !((ScalaUDF) udf).udfDeterministic()) {
        return true;
      }
    }
    return false;
  }

  /** Whether a step with a UDF occurs twice, so that Spark may reuse its result. */
  boolean repeatsUdf() {
    List<Object> steps = new ArrayList<Object>();
    for (Object node : PlanNodes.nodes(plan)) {
      if (udfsAmong(PlanNodes.expressionsOf(node)).isEmpty()) {
        continue;
      }
      for (Object earlierStep : steps) {
        if (((LogicalPlan) earlierStep).sameResult((LogicalPlan) node)) {
          return true;
        }
      }
      steps.add(node);
    }
    return false;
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
    if (plan.deterministic() && udfsOf(plan).isEmpty()) {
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
      if (expression instanceof DynamicPruningSubquery
          && PlanNodes.reads(((DynamicPruningSubquery) expression).buildQuery(), relation)) {
        return true;
      }
    }
    return false;
  }
}
