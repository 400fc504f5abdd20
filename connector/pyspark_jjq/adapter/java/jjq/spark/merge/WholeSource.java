package jjq.spark.merge;

import java.util.List;
import jjq.spark.internals.PlanNodes;
import jjq.spark.internals.RunningStatement;
import org.apache.spark.sql.catalyst.optimizer.PushDownLeftSemiAntiJoin;
import org.apache.spark.sql.catalyst.optimizer.PushLeftSemiLeftAntiThroughJoin;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.catalyst.plans.logical.Project;
import org.apache.spark.sql.catalyst.plans.logical.Union;
import org.apache.spark.sql.catalyst.plans.logical.V2WriteCommand;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.internal.SQLConf;
import scala.runtime.AbstractFunction0;

/**
 * Optimises a MERGE that only inserts again, so that its join stays above the whole source.
 *
 * <p>Spark otherwise pushes that join into each branch of a union, into one side of a join, and
 * below an aggregate.
 */
final class WholeSource {
  private static final String EXCLUDED_RULES = "spark.sql.optimizer.excludedRules";

  private WholeSource() {}

  /**
   * Whether Spark has pushed a join below more than unions and projections, as below an aggregate.
   */
  static boolean hasStepAboveJoin(LogicalPlan plan, List<Object> joins, LogicalPlan table) {
    for (Object join : joins) {
      if (plan == ((MergeJoin) join).join) {
        return false;
      }
    }
    if (!(plan instanceof V2WriteCommand || plan instanceof Union || plan instanceof Project)) {
      return PlanNodes.reads(plan, table);
    }
    for (Object child : PlanNodes.list(plan.children())) {
      if (hasStepAboveJoin((LogicalPlan) child, joins, table)) {
        return true;
      }
    }
    return false;
  }

  /**
   * Whether the pushed joins still have all the conditions of ON, so that none has moved to the
   * target's side.
   */
  static boolean keepsConditions(List<Object> pushedJoins, List<Object> wholeJoins) {
    for (Object join : pushedJoins) {
      if (wholeJoins.size() != 1
          || ((MergeJoin) join).conditionCount()
              != ((MergeJoin) wholeJoins.get(0)).conditionCount()) {
        return false;
      }
    }
    return true;
  }

  /** Returns the running statement's optimised command with the new query. */
  @SuppressWarnings("cast")
  static LogicalPlan replan(LogicalPlan command) {
    final LogicalPlan query =
        (LogicalPlan)
            ((V2WriteCommand) RunningStatement.execution().withCachedData()).query().clone();
    SQLConf settings = (SQLConf) SQLConf.get().clone(); // other threads share the session's
    String pushingRules =
        PushDownLeftSemiAntiJoin.ruleName() + "," + PushLeftSemiLeftAntiThroughJoin.ruleName();
    settings.setConfString(
        EXCLUDED_RULES, pushingRules + "," + settings.getConfString(EXCLUDED_RULES, ""));
    Object newQuery =
        SQLConf.withExistingConf(
            settings,
            new AbstractFunction0<Object>() {
              @Override
              public Object apply() {
                return SparkSession.active().sessionState().optimizer().execute(query);
              }
            });
    return (LogicalPlan) PlanNodes.withChildren(command, new Object[] {newQuery});
  }
}
