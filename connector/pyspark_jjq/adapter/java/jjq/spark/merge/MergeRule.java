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
 * condition, so the scan may return extra rows. Where saving the source would cost more or change
 * what it does, the rule only removes the {@link CopiedFilters}.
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
    TopicWrite write = command instanceof V2WriteCommand ? writeOf(command) : null;
    if (write == null) {
      return plan;
    }
    LogicalPlan table = (LogicalPlan) ((V2WriteCommand) command).table();
    if (!PlanNodes.readsTarget((V2WriteCommand) command) || !isEnabled()) {
      return plan;
    }
    return rewrite((LogicalPlan) plan, (LogicalPlan) command, table, write);
  }

  private static LogicalPlan rewrite(
      LogicalPlan plan, LogicalPlan command, LogicalPlan table, TopicWrite write) {
    List<Object> joins = MergeJoin.findAll(plan, table);
    if (joins.isEmpty()) {
      return plan;
    }
    MergeJoin firstJoin = (MergeJoin) joins.get(0);
    boolean onlyInserts = PlanNodes.isJoin(firstJoin.join, "LeftAnti");
    if (!RunningStatement.isWriting()) { // as for EXPLAIN
      String reason = reasonToScan(plan, firstJoin, onlyInserts && splitsSharedStep(plan, joins));
      return withNotes(
          plan, joins, reason == null ? firstJoin.describeMethods() : FULL_SCAN + reason);
    }
    return onlyInserts
        ? rewriteInsert(plan, command, table, joins, write)
        : limitEach(plan, joins, write);
  }

  /**
   * Spark pushes the join of a MERGE that only inserts into its source. This chooses whether to
   * undo that.
   */
  private static LogicalPlan rewriteInsert(
      LogicalPlan plan,
      LogicalPlan command,
      LogicalPlan table,
      List<Object> joins,
      TopicWrite write) {
    boolean hasCopies = false;
    boolean hasDoubtfulCopies = false;
    for (Object join : joins) {
      hasCopies |= ((MergeJoin) join).hasCopiedFilters();
      hasDoubtfulCopies |= ((MergeJoin) join).hasDoubtfulCopies();
    }
    boolean prunesSource = MergeSource.isPrunedBy(plan, table);
    if (prunesSource && !hasCopies) {
      // The join's result prunes another input of the source, which any change of its plan would
      // prevent.
      return plan;
    }
    boolean isSplit = joins.size() > 1 || ((MergeJoin) joins.get(0)).needsRestOfSource(plan);
    if (!prunesSource && !hasDoubtfulCopies && !isSplit) {
      return limitEach(plan, joins, write);
    }
    LogicalPlan wholePlan = WholeSource.replan(command);
    List<Object> wholeJoins = MergeJoin.findAll(wholePlan, table);
    boolean needsWholePlan =
        prunesSource || (hasDoubtfulCopies && !WholeSource.keepsConditions(joins, wholeJoins));
    try {
      if (wholeJoins.size() != 1) {
        throw new FullScan(INSEPARABLE);
      }
      MergeJoin wholeJoin = (MergeJoin) wholeJoins.get(0);
      // The whole source could fail on a row that Spark's plan drops early, and then could not run
      // again.
      boolean risksError =
          wholeJoin.source.mustRunOnce() && WholeSource.hasStepAboveJoin(command, joins, table);
      if (risksError && !needsWholePlan && !wholeJoin.source.repeatsStep()) {
        return limitEach(plan, joins, write);
      }
      return PlanNodes.substitute(
          wholePlan,
          wholeJoin.join,
          limit(wholePlan, wholeJoin, write, splitsSharedStep(plan, joins)));
    } catch (FullScan scan) {
      String note = FULL_SCAN + scan.getMessage();
      return needsWholePlan ? withNotes(wholePlan, wholeJoins, note) : withNotes(plan, joins, note);
    }
  }

  private static LogicalPlan limitEach(LogicalPlan plan, List<Object> joins, TopicWrite write) {
    LogicalPlan newPlan = plan;
    for (Object element : joins) {
      MergeJoin join = (MergeJoin) element;
      LogicalPlan newJoin;
      try {
        newJoin = limit(plan, join, write, false);
      } catch (FullScan scan) {
        newJoin = join.withNote(FULL_SCAN + scan.getMessage());
      }
      newPlan = PlanNodes.substitute(newPlan, join.join, newJoin);
    }
    return newPlan;
  }

  /**
   * Whether Spark has pushed the join into a step that the source uses twice, and may therefore run
   * twice.
   */
  private static boolean splitsSharedStep(LogicalPlan plan, List<Object> joins) {
    for (Object join : joins) {
      if (((MergeJoin) join).sharesSource(plan)) {
        return true;
      }
    }
    return false;
  }

  private static LogicalPlan withNotes(LogicalPlan plan, List<Object> joins, String note) {
    LogicalPlan notedPlan = plan;
    for (Object join : joins) {
      notedPlan =
          PlanNodes.substitute(
              notedPlan, ((MergeJoin) join).join, ((MergeJoin) join).withNote(note));
    }
    return notedPlan;
  }

  /**
   * Returns jjq's write if the command may be a MERGE, and otherwise null. One that only inserts is
   * an append.
   */
  private static TopicWrite writeOf(Object command) {
    for (Object argument : PlanNodes.arguments(command)) {
      Object write =
          argument instanceof Option && ((Option) argument).isDefined()
              ? ((Option) argument).get()
              : null;
      if (write instanceof TopicWrite) {
        return (TopicWrite) write;
      }
      if (write instanceof RowChangesWrite && ((RowChangesWrite) write).isMerge) {
        return ((RowChangesWrite) write).write;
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
  private static String reasonToScan(LogicalPlan plan, MergeJoin join, boolean splitsSharedStep) {
    if (!join.hasKeys()) {
      return "ON has no usable equality";
    }
    if (join.source.isObserved()) {
      return "the source is observed";
    }
    if (usesInputFile(plan) || PlanNodes.has(join.source.plan, "CTERelationRef")) {
      return INSEPARABLE;
    }
    return !splitsSharedStep && join.gainsFromBroadcast()
        ? "the table is small enough to broadcast"
        : null;
  }

  /**
   * Saves the source of one of the statement's joins, and returns the plan that replaces that join.
   */
  private static LogicalPlan limit(
      LogicalPlan plan, MergeJoin join, TopicWrite write, boolean splitsSharedStep)
      throws FullScan {
    if (join.sharesSource(plan) || join.needsRestOfSource(plan)) {
      throw new FullScan(INSEPARABLE);
    }
    String reason = reasonToScan(plan, join, splitsSharedStep);
    if (reason != null) {
      throw new FullScan(reason);
    }
    write.begin(); // the source may read the table too, so the read point must come first
    return withSavedSource(join);
  }

  private static LogicalPlan withSavedSource(MergeJoin join) throws FullScan {
    SparkPlan sourcePlan = planSeparately(join.sourceWithKeys());
    StatementResources resources = StatementResources.ofRunningStatement();
    SavedSource source = save(sourcePlan, join, resources);
    List<Object> keys = source.keys(join.maxKeys());
    if (keys == null) {
      return join.rebuild(
          source.plan(),
          join.scan.withMergeNote(FULL_SCAN + "the source has too many keys"),
          false);
    }
    MergeScan target = new MergeScan(join, keys, resources);
    boolean isSmall =
        target.isLookup() && source.bytes() + target.lookedUpBytes() <= ONE_TASK_BYTES;
    return join.rebuild(source.plan(), target, isSmall && source.fitsOneTask());
  }

  /**
   * Gives up after an error in a value, such as a division by zero, because Spark's own plan may
   * never need that value. A source with users' functions fails instead, because a second run could
   * silently give other rows.
   */
  private static SavedSource save(SparkPlan source, MergeJoin join, StatementResources resources)
      throws FullScan {
    try {
      return new SavedSource(source, join.keyExpressions(), resources);
    } catch (Exception error) {
      String sqlState =
          error instanceof SparkThrowable ? ((SparkThrowable) error).getSqlState() : null;
      boolean isSkippable = sqlState != null && sqlState.matches(VALUE_ERRORS);
      if (!isSkippable || error instanceof PythonException || join.source.mustRunOnce()) {
        Platform.throwException(error); // unchanged, although Scala does not declare it
      }
      throw new FullScan("a row of the source has an error");
    }
  }

  /** Gives up if this Spark differs. Any real error occurs again later. */
  private static SparkPlan planSeparately(LogicalPlan source) throws FullScan {
    try {
      SavedSource.checkSupported();
      return PlanFactory.physicalPlan(source);
    } catch (Exception error) {
      LoggerFactory.getLogger("jjq.spark")
          .debug("cannot plan the source of a MERGE separately", (Throwable) error);
      throw new FullScan(INSEPARABLE);
    }
  }

  /** Leaves the source to Spark. The message is the reason, which the plan shows. */
  private static final class FullScan extends Exception {
    private static final long serialVersionUID = 1L;

    FullScan(String reason) {
      super(reason);
    }
  }
}
