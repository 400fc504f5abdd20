package jjq.spark.merge;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import jjq.spark.internals.PlanNodes;
import org.apache.spark.sql.catalyst.expressions.Alias;
import org.apache.spark.sql.catalyst.expressions.Attribute;
import org.apache.spark.sql.catalyst.expressions.AttributeSet;
import org.apache.spark.sql.catalyst.expressions.EqualTo;
import org.apache.spark.sql.catalyst.expressions.Expression;
import org.apache.spark.sql.catalyst.expressions.If;
import org.apache.spark.sql.catalyst.expressions.Literal;
import org.apache.spark.sql.catalyst.expressions.NamedExpression;
import org.apache.spark.sql.catalyst.expressions.SubqueryExpression;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.catalyst.plans.logical.Project;
import org.apache.spark.sql.catalyst.plans.logical.Union;
import org.apache.spark.sql.types.DataTypes;

/**
 * Leaves the last computed columns of a MERGE's source until after the join, and saves their inputs
 * instead.
 *
 * <p>An error in a row that no clause needs then never occurs. For `SELECT id, a / b AS c`, the
 * saved columns are `id`, `a` and `b`. A union also saves the number of each row's branch, which
 * chooses the expression.
 */
final class DeferredColumns {
  private final AttributeSet joinedColumns;
  private final Map<Object, Object> columnsById = new HashMap<Object, Object>();

  DeferredColumns(AttributeSet joinedColumns) {
    this.joinedColumns = joinedColumns;
  }

  /** Defers what it can, and returns the plan to save. */
  LogicalPlan deferFrom(LogicalPlan source) {
    if (source instanceof Project) {
      return deferFromProject((Project) source);
    }
    return source instanceof Union ? deferFromUnion(source) : source;
  }

  /**
   * Returns the expressions that give these columns of the join, once that reads the saved rows.
   */
  List<Object> compute(List<?> columns) {
    List<Object> expressions = new ArrayList<Object>();
    for (Object column : columns) {
      expressions.add(columnsById.getOrDefault(((NamedExpression) column).exprId(), column));
    }
    return expressions;
  }

  @SuppressWarnings("cast")
  private static boolean isDeferrable(Object column) {
    if (!(column instanceof Alias)) {
      return false;
    }
    Expression value = ((Alias) column).child();
    List<Object> operands = PlanNodes.nodes(value);
    for (Object operand : operands) {
      if (operand instanceof SubqueryExpression
          && MergeSource.hasUdf((LogicalPlan) ((SubqueryExpression) operand).plan())) {
        return false;
      }
    }
    boolean isRepeatable = value.deterministic() && !PlanNodes.includesUdf(operands);
    return isRepeatable && !(value instanceof Attribute || value instanceof Literal);
  }

  private LogicalPlan deferFromProject(Project source) {
    Set<Object> savedColumns = new LinkedHashSet<Object>();
    for (Object column : PlanNodes.list(source.projectList())) {
      if (isDeferrable(column) && !joinedColumns.contains((NamedExpression) column)) {
        columnsById.put(((NamedExpression) column).exprId(), column);
        savedColumns.addAll(PlanNodes.list(((Expression) column).references().toSeq()));
      } else {
        savedColumns.add(column);
      }
    }
    return new Project(
        PlanNodes.seq(new ArrayList<Object>(savedColumns)), PlanNodes.child(source, 0));
  }

  private LogicalPlan deferFromUnion(LogicalPlan union) {
    List<?> columns = PlanNodes.list(union.output());
    List<Object> inputTypes = new ArrayList<Object>();
    Branch[] branches = new Branch[union.children().size()];
    boolean defersColumns = false;
    for (int i = 0; i < branches.length; i++) {
      branches[i] = new Branch(PlanNodes.child(union, i));
      for (int position = 0; position < columns.size(); position++) {
        if (!joinedColumns.contains((NamedExpression) columns.get(position))) {
          defersColumns |= branches[i].defer(position, inputTypes);
        }
      }
    }
    if (!defersColumns) {
      return union;
    }
    Object[] savedBranches = new Object[branches.length];
    for (int i = 0; i < branches.length; i++) {
      savedBranches[i] = branches[i].savedPlan(i, inputTypes);
    }
    LogicalPlan savedUnion = (LogicalPlan) PlanNodes.withChildren(union, savedBranches);
    List<Object> savedColumns = new ArrayList<Object>(PlanNodes.list(savedUnion.output()));
    for (int position = 0; position < columns.size(); position++) {
      if (!joinedColumns.contains((NamedExpression) columns.get(position))) {
        restoreColumn((NamedExpression) columns.get(position), position, branches, savedColumns);
      }
    }
    return new Project(PlanNodes.seq(savedColumns), savedUnion);
  }

  /**
   * Gives a union's saved column a new ID, and its former ID to the expression that completes it.
   */
  private void restoreColumn(
      NamedExpression column, int position, Branch[] branches, List<Object> savedColumns) {
    NamedExpression savedColumn =
        PlanNodes.alias((Expression) savedColumns.get(position), column.name());
    savedColumns.set(position, savedColumn);
    int columnCount = branches[0].columns.size();
    Expression branchNumber = (Expression) savedColumns.get(columnCount);
    List<Object> savedInputs = savedColumns.subList(columnCount + 1, savedColumns.size());
    Expression value = (Expression) savedColumn.toAttribute();
    for (int i = 0; i < branches.length; i++) {
      Expression deferredValue =
          (Expression) branches[i].deferredValues.get(Integer.valueOf(position));
      if (deferredValue != null) {
        Expression isFromBranch = new EqualTo(branchNumber, literal(i));
        value =
            new If(isFromBranch, branches[i].withSavedInputs(deferredValue, savedInputs), value);
      }
    }
    columnsById.put(column.exprId(), PlanNodes.alias(value, column.name(), column.exprId()));
  }

  static Expression literal(int number) {
    return new Literal(Integer.valueOf(number), DataTypes.IntegerType);
  }

  /**
   * One input of a union. It saves its columns, with null for a deferred one, then its number, and
   * then the inputs.
   */
  private static final class Branch {
    final LogicalPlan child;
    final List<Object> columns;
    final Map<Object, Object> deferredValues = new HashMap<Object, Object>(); // by position
    final Map<Object, Object> inputsBySlot = new HashMap<Object, Object>();
    final Map<Object, Object> slotsByInputId = new HashMap<Object, Object>();

    Branch(LogicalPlan plan) {
      if (plan instanceof Project) {
        child = PlanNodes.child(plan, 0);
        columns = new ArrayList<Object>(PlanNodes.list(((Project) plan).projectList()));
      } else {
        child = plan;
        columns = new ArrayList<Object>(PlanNodes.list(plan.output()));
      }
    }

    /** Returns whether the column was deferred. */
    boolean defer(int position, List<Object> inputTypes) {
      if (!isDeferrable(columns.get(position))) {
        return false;
      }
      Alias column = (Alias) columns.get(position);
      deferredValues.put(Integer.valueOf(position), column.child());
      columns.set(position, PlanNodes.alias(PlanNodes.nullOf(column.dataType()), column.name()));
      for (Object input : PlanNodes.list(column.references().toSeq())) {
        if (!slotsByInputId.containsKey(((Attribute) input).exprId())) {
          Integer slot = freeSlot(((Expression) input).dataType(), inputTypes);
          inputsBySlot.put(slot, input);
          slotsByInputId.put(((Attribute) input).exprId(), slot);
        }
      }
      return true;
    }

    /**
     * The branches share the saved inputs of each type, so that a long union does not get wide
     * rows.
     */
    private Integer freeSlot(Object type, List<Object> inputTypes) {
      for (int slot = 0; slot < inputTypes.size(); slot++) {
        if (inputTypes.get(slot).equals(type) && !inputsBySlot.containsKey(Integer.valueOf(slot))) {
          return Integer.valueOf(slot);
        }
      }
      inputTypes.add(type);
      return Integer.valueOf(inputTypes.size() - 1);
    }

    LogicalPlan savedPlan(int number, List<Object> inputTypes) {
      List<Object> savedColumns = new ArrayList<Object>(columns);
      savedColumns.add(PlanNodes.alias(literal(number), "__merge_branch"));
      for (int slot = 0; slot < inputTypes.size(); slot++) {
        Object input =
            inputsBySlot.getOrDefault(
                Integer.valueOf(slot), PlanNodes.nullOf(inputTypes.get(slot)));
        savedColumns.add(PlanNodes.alias((Expression) input, "__merge_input_" + slot));
      }
      return new Project(PlanNodes.seq(savedColumns), child);
    }

    Expression withSavedInputs(Expression value, List<Object> savedInputs) {
      if (value instanceof Attribute) {
        Integer slot = (Integer) slotsByInputId.get(((Attribute) value).exprId());
        return (Expression) savedInputs.get(slot.intValue());
      }
      Object[] operands = PlanNodes.list(value.children()).toArray();
      for (int i = 0; i < operands.length; i++) {
        operands[i] = withSavedInputs((Expression) operands[i], savedInputs);
      }
      return (Expression) PlanNodes.withChildren(value, operands);
    }
  }
}
