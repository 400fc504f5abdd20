package jjq.spark.merge;

import java.util.List;
import jjq.spark.internals.PlanNodes;
import jjq.spark.internals.RunningStatement;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.catalyst.plans.logical.V2WriteCommand;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.connector.write.Write;
import org.apache.spark.sql.execution.datasources.v2.DistributionAndOrderingUtils;
import org.apache.spark.sql.internal.SQLConf;
import scala.Option;
import scala.runtime.AbstractFunction0;

/**
 * One optimised plan of a MERGE, with its joins of source and target.
 *
 * <p>There can be several joins, because Spark pushes the join of a MERGE that only inserts into
 * each branch of a union. It also pushes that join into one side of a join, and below an aggregate.
 */
final class MergePlan {
  private static final String EXCLUDED_RULES = "spark.sql.optimizer.excludedRules";
  private static final String OPTIMIZER = "org.apache.spark.sql.catalyst.optimizer.";

  final LogicalPlan root;
  final List<Object> joins;
  private final LogicalPlan command;
  private final Write write;
  private final String excludedRules; // each is followed by a comma

  MergePlan(LogicalPlan root, LogicalPlan command, Write write, String excludedRules) {
    this.root = root;
    this.command = command;
    this.write = write;
    this.excludedRules = excludedRules;
    joins = MergeJoin.findAll(root, table());
  }

  private LogicalPlan table() {
    return (LogicalPlan) ((V2WriteCommand) command).table();
  }

  MergeJoin join(int index) {
    return (MergeJoin) joins.get(index);
  }

  /**
   * Returns a plan in which the target does not run the source's UDFs and subqueries.
   *
   * <p>From `t.id = s.id` and the source's filter `is_due(s.id)`, Spark infers the filter
   * `is_due(t.id)`. If that copy gives another answer, it drops a matching row, and the MERGE
   * inserts a duplicate. A copy looks like a condition of ON, so no filter may be removed. Instead,
   * the target's side comes from a plan without inferred filters. The source keeps its own, which
   * can spare it most of a join.
   */
  MergePlan withoutCopiedFilters() {
    boolean mayHaveCopies = false;
    for (int i = 0; i < joins.size(); i++) {
      mayHaveCopies |= join(i).targetCallsUdf() || join(i).targetHasSubquery();
    }
    if (!mayHaveCopies) {
      return this;
    }
    MergePlan plainPlan = optimizeWithout("InferFiltersFromConstraints", "InjectRuntimeFilter");
    // Spark prunes the source only by a plan that equals the target's side.
    boolean isPruned = MergeSource.isPrunedBy(root, table()) && join(0).gainsFromBroadcast();
    if (isPruned || prunesByInserts() || plainPlan.joins.size() != joins.size()) {
      return plainPlan;
    }
    LogicalPlan newRoot = root;
    for (int i = 0; i < joins.size(); i++) {
      LogicalPlan target = join(i).targetFrom(plainPlan.join(i));
      if (target == null) {
        return plainPlan;
      }
      newRoot = PlanNodes.substitute(newRoot, join(i).target(), target);
    }
    return new MergePlan(newRoot, command, write, excludedRules);
  }

  /** Returns a plan whose join stays above the whole source. */
  MergePlan withWholeSource() {
    return optimizeWithout("PushDownLeftSemiAntiJoin", "PushLeftSemiLeftAntiThroughJoin");
  }

  /** Whether the joins have only parts of the source, which should not be saved separately. */
  boolean isSplit() {
    return joins.size() > 1 || (joins.size() == 1 && join(0).needsRestOfSource(root));
  }

  /** Whether a MERGE that only inserts uses its join's result to prune a part of its source. */
  boolean prunesByInserts() {
    boolean onlyInserts = !joins.isEmpty() && PlanNodes.isJoin(join(0).join, "LeftAnti");
    return onlyInserts && MergeSource.isPrunedBy(root, table());
  }

  /** Whether a UDF runs outside the joins, where it may get only the rows to insert. */
  boolean callsUdfAfterJoins() {
    LogicalPlan rest = root;
    for (int i = 0; i < joins.size(); i++) {
      rest = join(i).removeFrom(rest);
    }
    return !MergeSource.udfsOf(rest).isEmpty();
  }

  /** Returns the unchanged plan, whose scans of the target now show a note. */
  LogicalPlan withNote(String note) {
    for (int i = 0; i < joins.size(); i++) {
      join(i).scan.setMergeNote(note);
    }
    return root;
  }

  @SuppressWarnings({"cast", "rawtypes", "unchecked"})
  private MergePlan optimizeWithout(String firstRule, String secondRule) {
    V2WriteCommand analyzed = (V2WriteCommand) RunningStatement.execution().withCachedData();
    // Only the command's own optimisation adds the shuffle and sort that its write requires.
    final LogicalPlan query =
        DistributionAndOrderingUtils.prepareQuery(
            write, (LogicalPlan) analyzed.query().clone(), (Option) Option.empty());
    String rules = excludedRules + OPTIMIZER + firstRule + "," + OPTIMIZER + secondRule + ",";
    SQLConf settings = (SQLConf) SQLConf.get().clone(); // other threads share the session's
    settings.setConfString(EXCLUDED_RULES, rules + settings.getConfString(EXCLUDED_RULES, ""));
    Object newQuery =
        SQLConf.withExistingConf(
            settings,
            new AbstractFunction0<Object>() {
              @Override
              public Object apply() {
                return SparkSession.active().sessionState().optimizer().execute(query);
              }
            });
    LogicalPlan newCommand = (LogicalPlan) PlanNodes.withChildren(command, new Object[] {newQuery});
    return new MergePlan(newCommand, newCommand, write, rules);
  }
}
