package jjq.spark.internals;

import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import org.apache.spark.sql.catalyst.expressions.Alias;
import org.apache.spark.sql.catalyst.expressions.And;
import org.apache.spark.sql.catalyst.expressions.ExprId;
import org.apache.spark.sql.catalyst.expressions.Expression;
import org.apache.spark.sql.catalyst.expressions.Literal;
import org.apache.spark.sql.catalyst.expressions.NamedExpression;
import org.apache.spark.sql.catalyst.plans.logical.Join;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.catalyst.plans.logical.V2WriteCommand;
import org.apache.spark.sql.catalyst.trees.TreeNode;
import scala.Option;
import scala.Product;
import scala.collection.immutable.Seq;
import scala.jdk.javaapi.CollectionConverters;

/** Walks, builds and copies the nodes of Spark's plans and expressions. */
public final class PlanNodes {
  static final Seq<String> NOTHING = seq(Arrays.asList(new Object[0]));

  private PlanNodes() {}

  @SuppressWarnings("unchecked")
  public static <T> Seq<T> seq(List<?> values) {
    return (Seq<T>) CollectionConverters.asScala(values).toList();
  }

  /** All nodes of a plan with its subqueries, or of an expression. */
  public static List<Object> nodes(Object root) {
    List<Object> nodes = new ArrayList<Object>();
    nodes.add(root);
    for (int i = 0; i < nodes.size(); i++) {
      nodes.addAll(list(((TreeNode<?>) nodes.get(i)).children()));
      if (nodes.get(i) instanceof LogicalPlan) {
        nodes.addAll(list(((LogicalPlan) nodes.get(i)).subqueries()));
      }
    }
    return nodes;
  }

  public static List<?> list(scala.collection.Seq<?> values) {
    return CollectionConverters.asJava(values);
  }

  /** Whether a plan or expression has a node whose name matches a pattern. */
  public static boolean has(Object root, String namePattern) {
    for (Object node : nodes(root)) {
      if (((TreeNode) node).nodeName().matches(namePattern)) {
        return true;
      }
    }
    return false;
  }

  /** Returns every node of the expressions of one plan node. */
  public static List<Object> expressionsOf(Object planNode) {
    List<Object> expressions = new ArrayList<Object>();
    for (Object expression : list(((LogicalPlan) planNode).expressions())) {
      expressions.addAll(nodes(expression));
    }
    return expressions;
  }

  /**
   * Returns the leaf with this reference's columns, or null. Another read of the same table has
   * columns of its own.
   */
  public static LogicalPlan findRead(LogicalPlan plan, LogicalPlan table) {
    for (Object leaf : list(plan.collectLeaves())) {
      if (!((LogicalPlan) leaf).outputSet().intersect(table.outputSet()).isEmpty()) {
        return (LogicalPlan) leaf;
      }
    }
    return null;
  }

  public static boolean reads(LogicalPlan plan, LogicalPlan table) {
    return findRead(plan, table) != null;
  }

  /**
   * A MERGE that only inserts becomes an append. Unlike an INSERT, it reads and writes one
   * reference to the table.
   */
  public static boolean readsTarget(V2WriteCommand write) {
    return reads(write.query(), (LogicalPlan) write.table());
  }

  @SuppressWarnings("cast")
  public static LogicalPlan child(LogicalPlan plan, int index) {
    return (LogicalPlan) plan.children().apply(index);
  }

  /** Avoids `JoinType.sql`, which throws for the join that Spark makes of a subquery under OR. */
  public static boolean isJoin(Object plan, String typePattern) {
    return plan instanceof Join && ((Join) plan).joinType().toString().matches(typePattern);
  }

  @SuppressWarnings("cast")
  public static List<Object> conjuncts(Expression condition) {
    List<Object> terms = new ArrayList<Object>();
    if (condition instanceof And) {
      terms.addAll(conjuncts((Expression) condition.children().apply(0)));
      terms.addAll(conjuncts((Expression) condition.children().apply(1)));
    } else {
      terms.add(condition);
    }
    return terms;
  }

  public static Expression allOf(List<Object> terms) {
    Expression conjunction =
        terms.isEmpty() ? (Expression) Literal.TrueLiteral() : (Expression) terms.get(0);
    for (int i = 1; i < terms.size(); i++) {
      conjunction = new And(conjunction, (Expression) terms.get(i));
    }
    return conjunction;
  }

  /** Returns a copy of a plan in which one node is replaced. */
  public static LogicalPlan substitute(LogicalPlan plan, Object oldNode, Object newNode) {
    if (plan == oldNode) {
      return (LogicalPlan) newNode;
    }
    Object[] children = list(plan.children()).toArray();
    for (int i = 0; i < children.length; i++) {
      children[i] = substitute((LogicalPlan) children[i], oldNode, newNode);
    }
    return (LogicalPlan) withChildren(plan, children);
  }

  public static Object[] arguments(Object node) {
    Object[] arguments = new Object[((Product) node).productArity()];
    for (int i = 0; i < arguments.length; i++) {
      arguments[i] = ((Product) node).productElement(i);
    }
    return arguments;
  }

  /** Returns a copy of a node in which one argument of its constructor is replaced. */
  public static Object replace(Object node, Object oldArgument, Object newArgument) {
    Object[] arguments = arguments(node);
    for (int i = 0; i < arguments.length; i++) {
      if (arguments[i] == oldArgument) {
        arguments[i] = newArgument;
      }
    }
    return ((TreeNode) node).makeCopy(arguments);
  }

  @SuppressWarnings("unchecked")
  public static Object withChildren(Object node, Object[] children) {
    return ((TreeNode) node).withNewChildren(seq(Arrays.asList(children)));
  }

  public static NamedExpression alias(Expression value, String name) {
    return alias(value, name, NamedExpression.newExprId());
  }

  public static NamedExpression alias(Expression value, String name, ExprId id) {
    return new Alias(value, name, id, NOTHING, Option.empty(), NOTHING);
  }
}
