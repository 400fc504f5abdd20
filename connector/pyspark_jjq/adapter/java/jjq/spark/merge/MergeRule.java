package jjq.spark.merge;

import java.util.List;
import jjq.spark.internals.PlanFactory;
import jjq.spark.internals.PlanNodes;
import jjq.spark.internals.RunningStatement;
import jjq.spark.write.RowChangesWrite;
import jjq.spark.write.TopicWrite;
import org.apache.spark.SparkThrowable;
import org.apache.spark.api.python.PythonException;
import org.apache.spark.sql.ExperimentalMethods;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.catalyst.plans.logical.V2WriteCommand;
import org.apache.spark.sql.catalyst.plans.logical.WithCTE;
import org.apache.spark.sql.catalyst.rules.Rule;
import org.apache.spark.sql.catalyst.trees.TreeNode;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.connector.write.Write;
import org.apache.spark.sql.execution.SparkPlan;
import org.apache.spark.sql.internal.SQLConf;
import org.apache.spark.unsafe.Platform;
import org.slf4j.LoggerFactory;
import scala.Option;

/**
 * The optimiser rule that limits a MERGE's target to the keys of its source.
 *
 * <p>It fixes the statement's read point, runs the source and saves its rows, and gives their keys
 * to Python. The join then reads the saved rows and a {@link MergeScan}. It still tests the whole
 * condition, so the scan may return extra rows. Any shape for which saving the source would cost
 * more, or change what it does, keeps Spark's plan.
 */
@SuppressWarnings({"rawtypes", "unchecked"}) // Janino generates no bridge for Rule<LogicalPlan>
public final class MergeRule extends Rule {
  private static final String SETTING = "spark.jjq.mergeByKeys";
  // The classes of SQLSTATE that an expression can raise, unlike a cancelled job or a lost
  // executor.
  private static final String VALUE_ERRORS = "(22|23|39|42|54|P0).*";
  private static final String FULL_SCAN = "full scan, because ";
  private static final String INSEPARABLE = "the source cannot run separately";
  private static final long ONE_TASK_BYTES =
      4L << 20; // one task joins this much sooner than Spark can shuffle it
  private static final MergeRule RULE = new MergeRule();

  /**
   * Adds the rule to the active session. foreachBatch and Spark Connect have sessions that
   * `register` never sees.
   */
  public static void install() {
    ExperimentalMethods methods = SparkSession.active().experimental();
    synchronized (methods) {
      if (!methods.extraOptimizations().contains(RULE)) {
        methods.extraOptimizations_$eq(
            (scala.collection.immutable.Seq) methods.extraOptimizations().appended(RULE));
      }
    }
  }

  /** The setting spark.sql.optimizer.excludedRules can have this name. */
  @Override
  public String ruleName() {
    return "jjq.spark.MergeRule";
  }

  @Override
  public TreeNode apply(TreeNode plan) {
    // Spark puts merged subqueries above the command.
    Object command = plan instanceof WithCTE ? (Object) ((WithCTE) plan).plan() : (Object) plan;
    Write write = command instanceof V2WriteCommand ? writeOf(command) : null;
    if (write == null) {
      return plan;
    }
    boolean changesRows = write instanceof RowChangesWrite;
    TopicWrite topicWrite = changesRows ? ((RowChangesWrite) write).write : (TopicWrite) write;
    if (!PlanNodes.has(
        plan, "Join")) { // Spark removes the join with a source that is known to be empty
      topicWrite.reportEmptySource();
    }
    if (!PlanNodes.readsTarget((V2WriteCommand) command) || !isEnabled()) {
      return plan;
    }
    MergePlan sparksPlan = new MergePlan((LogicalPlan) plan, (LogicalPlan) command, write, "");
    if (sparksPlan.joins.isEmpty()) {
      return plan;
    }
    if (!RunningStatement.isWriting()) { // as for EXPLAIN
      String reason = reasonToScan(sparksPlan, sparksPlan.join(0));
      return sparksPlan.withNote(
          reason == null ? sparksPlan.join(0).describeMethods() : FULL_SCAN + reason);
    }
    return rewrite(sparksPlan, topicWrite);
  }

  private static LogicalPlan rewrite(MergePlan sparksPlan, TopicWrite write) {
    MergePlan plan = sparksPlan;
    if (plan.isSplit() && !plan.prunesByInserts()) {
      MergePlan wholePlan = plan.withWholeSource();
      String reason =
          wholePlan.joins.size() == 1 ? reasonToScan(wholePlan, wholePlan.join(0)) : INSEPARABLE;
      if (reason != null) {
        return plan.withoutCopiedFilters().withNote(FULL_SCAN + reason);
      }
      // The whole source would also call a later UDF for the rows that are not inserted.
      if (!plan.callsUdfAfterJoins() || wholePlan.join(0).source.repeatsUdf()) {
        plan = wholePlan;
      }
    }
    try {
      return limitEachJoin(plan.withoutCopiedFilters(), write);
    } catch (SourceFailure failure) {
      checkMayRunAgain(plan, failure.getCause(), plan != sparksPlan);
      return sparksPlan
          .withoutCopiedFilters()
          .withNote(FULL_SCAN + "a row of the source has an error");
    }
  }

  /**
   * Raises the source's error, unless it concerns a value that Spark's own plan may never need.
   * That plan calls Python's functions for the same rows, unless it divides a whole source.
   */
  private static void checkMayRunAgain(MergePlan plan, Throwable error, boolean isWholeSource) {
    String sqlState =
        error instanceof SparkThrowable ? ((SparkThrowable) error).getSqlState() : null;
    boolean mayRunAgain = sqlState != null && sqlState.matches(VALUE_ERRORS);
    if (error instanceof PythonException) {
      mayRunAgain = isWholeSource;
    }
    boolean mayCallUserCode = false;
    for (int i = 0; i < plan.joins.size(); i++) {
      mayRunAgain &= !plan.join(i).source.hasNondeterministicUdf();
      mayCallUserCode |= plan.join(i).source.mayCallUserCode();
    }
    if (!mayRunAgain) {
      Platform.throwException(error); // unchanged, although Scala does not declare it
    }
    if (mayCallUserCode) {
      LoggerFactory.getLogger("jjq.spark")
          .warn(
              "the source of this MERGE runs again with its UDFs and RDDs, because Spark may not"
                  + " need the row that had an error. To avoid that, filter the row out, or use a"
                  + " function such as try_divide. To fail instead, mark a UDF of the source with"
                  + " asNondeterministic()");
    }
  }

  /**
   * Returns the command's write if it may be a MERGE into jjq, and otherwise null. One that only
   * inserts is an append.
   */
  private static Write writeOf(Object command) {
    for (Object argument : PlanNodes.arguments(command)) {
      Object write =
          argument instanceof Option && ((Option) argument).isDefined()
              ? ((Option) argument).get()
              : null;
      boolean isMerge = write instanceof RowChangesWrite && ((RowChangesWrite) write).isMerge;
      if (isMerge || write instanceof TopicWrite) {
        return (Write) write;
      }
    }
    return null;
  }

  private static boolean isEnabled() {
    String setting = SQLConf.get().getConfString(SETTING, "true").trim();
    if (!setting.matches("(?i)true|false")) {
      throw new IllegalArgumentException(SETTING + " must be true or false, not '" + setting + "'");
    }
    return Boolean.parseBoolean(setting);
  }

  /** Whether the clauses above the join ask for a row's file, which saved rows do not have. */
  private static boolean usesInputFile(LogicalPlan plan) {
    for (Object expression : PlanNodes.list(plan.expressions())) {
      if (PlanNodes.has(expression, "InputFile.*")) {
        return true;
      }
    }
    if (plan instanceof WithCTE) {
      return usesInputFile(((WithCTE) plan).plan());
    }
    return plan.children().size() == 1 && usesInputFile(PlanNodes.child(plan, 0));
  }

  /** Returns why the source is not to be saved, or null. */
  private static String reasonToScan(MergePlan plan, MergeJoin join) {
    if (!join.hasKeys()) {
      return "ON has no usable equality";
    }
    if (join.source.isObserved()) {
      return "the source is observed";
    }
    if (usesInputFile(plan.root) || plan.prunesByInserts()) {
      return INSEPARABLE;
    }
    // Spark may push the join below a UDF that the source uses twice, and then cannot reuse it.
    if (join.gainsFromBroadcast() && !join.source.repeatsUdf()) {
      return "the table is small enough to broadcast";
    }
    return null;
  }

  private static LogicalPlan limitEachJoin(MergePlan plan, TopicWrite write) throws SourceFailure {
    LogicalPlan newRoot = plan.root;
    for (int i = 0; i < plan.joins.size(); i++) {
      newRoot = PlanNodes.substitute(newRoot, plan.join(i).join, limit(plan, plan.join(i), write));
    }
    return newRoot;
  }

  /** Saves the source of one join if it can, and returns the plan that replaces that join. */
  private static LogicalPlan limit(MergePlan plan, MergeJoin join, TopicWrite write)
      throws SourceFailure {
    boolean isEntangled =
        join.targetHasSubquery()
            || join.sharesSource(plan.root)
            || join.needsRestOfSource(plan.root);
    String reason = isEntangled ? INSEPARABLE : reasonToScan(plan, join);
    if (reason != null) {
      join.scan.setMergeNote(FULL_SCAN + reason);
      return join.join;
    }
    write.begin(); // the source may read the table too, so the read point must come first
    SparkPlan sourcePlan = planSeparately(join.sourceWithKeys());
    if (sourcePlan == null) {
      join.scan.setMergeNote(FULL_SCAN + INSEPARABLE);
      return join.join;
    }
    StatementResources resources = StatementResources.ofRunningStatement();
    SavedSource source;
    try {
      source = new SavedSource(sourcePlan, join.keyExpressions(), resources);
    } catch (Exception error) {
      throw new SourceFailure(error);
    }
    if (plan.joins.size() == 1 && source.bytes() == 0) {
      write.reportEmptySource();
    }
    List<Object> keys = source.keys(join.maxKeys());
    if (keys == null) {
      join.scan.setMergeNote(FULL_SCAN + "the source has too many keys");
      return join.rebuild(source.plan(), join.scan, false);
    }
    MergeScan target = new MergeScan(join, keys, resources);
    boolean isSmall =
        target.isLookup() && source.bytes() + target.lookedUpBytes() <= ONE_TASK_BYTES;
    return join.rebuild(source.plan(), target, isSmall && source.fitsOneTask());
  }

  /** Returns null if this Spark differs. Any real error occurs again later. */
  private static SparkPlan planSeparately(LogicalPlan source) {
    try {
      SavedSource.checkSupported();
      return PlanFactory.physicalPlan(source);
    } catch (Exception error) {
      LoggerFactory.getLogger("jjq.spark")
          .debug("cannot plan the source of a MERGE separately", (Throwable) error);
      return null;
    }
  }

  /** The error of a source that was running to be saved. */
  private static final class SourceFailure extends Exception {
    private static final long serialVersionUID = 1L;

    SourceFailure(Throwable cause) {
      super(cause);
    }
  }
}
