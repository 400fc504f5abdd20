package jjq.spark;

import java.lang.reflect.Constructor;
import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import org.apache.spark.rdd.RDD;
import org.apache.spark.sql.catalyst.expressions.Alias;
import org.apache.spark.sql.catalyst.expressions.And;
import org.apache.spark.sql.catalyst.expressions.ExprId;
import org.apache.spark.sql.catalyst.expressions.Expression;
import org.apache.spark.sql.catalyst.expressions.Literal;
import org.apache.spark.sql.catalyst.expressions.NamedExpression;
import org.apache.spark.sql.catalyst.expressions.UserDefinedExpression;
import org.apache.spark.sql.catalyst.plans.logical.Join;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.catalyst.plans.logical.Statistics;
import org.apache.spark.sql.catalyst.plans.physical.UnknownPartitioning;
import org.apache.spark.sql.catalyst.trees.TreeNode;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.execution.CommandExecutionMode;
import org.apache.spark.sql.execution.LogicalRDD;
import org.apache.spark.sql.execution.QueryExecution;
import org.apache.spark.sql.execution.SparkPlan;
import org.apache.spark.sql.execution.adaptive.AdaptiveExecutionContext;
import org.apache.spark.sql.execution.reuse.ReuseExchangeAndSubquery;
import org.apache.spark.sql.internal.SQLConf;
import org.apache.spark.sql.types.DataType;
import scala.Option;
import scala.Product;
import scala.collection.immutable.Seq;
import scala.jdk.javaapi.CollectionConverters;
import scala.math.BigInt;

/** Builds and copies the nodes of Spark's plans, whose constructors differ between versions. */
@SuppressWarnings({"rawtypes", "unchecked", "cast"})
final class PlanNodes {
  private static final Seq NOTHING = seq(Arrays.asList(new Object[0]));

  private PlanNodes() {}

  static Seq seq(List<?> values) {
    return CollectionConverters.asScala(values).toList();
  }

  /** Whether a plan or expression has a node whose name matches a pattern. */
  static boolean has(Object root, String namePattern) {
    for (Object node : Plans.nodes(root)) {
      if (((TreeNode) node).nodeName().matches(namePattern)) {
        return true;
      }
    }
    return false;
  }

  /** Returns every node of the expressions of one plan node. */
  static List<Object> expressionsOf(Object planNode) {
    List<Object> expressions = new ArrayList<Object>();
    for (Object expression : Plans.list(((LogicalPlan) planNode).expressions())) {
      expressions.addAll(Plans.nodes(expression));
    }
    return expressions;
  }

  static boolean includesUdf(List<Object> expressions) {
    for (Object expression : expressions) {
      if (expression instanceof UserDefinedExpression) {
        return true;
      }
    }
    return false;
  }

  /** Whether a plan has a leaf with this reference's columns. Another read of the same table has columns of its own. */
  static boolean reads(LogicalPlan plan, LogicalPlan table) {
    for (Object leaf : Plans.list(plan.collectLeaves())) {
      if (!((LogicalPlan) leaf).outputSet().intersect(table.outputSet()).isEmpty()) {
        return true;
      }
    }
    return false;
  }

  static LogicalPlan child(LogicalPlan plan, int index) {
    return (LogicalPlan) plan.children().apply(index);
  }

  /** Avoids `JoinType.sql`, which throws for the join that Spark makes of a subquery under OR. */
  static boolean isJoin(Object plan, String typePattern) {
    return plan instanceof Join && ((Join) plan).joinType().toString().matches(typePattern);
  }

  static List<Object> conjuncts(Expression condition) {
    List<Object> terms = new ArrayList<Object>();
    if (condition instanceof And) {
      terms.addAll(conjuncts((Expression) condition.children().apply(0)));
      terms.addAll(conjuncts((Expression) condition.children().apply(1)));
    } else {
      terms.add(condition);
    }
    return terms;
  }

  static Expression allOf(List<Object> terms) {
    Expression conjunction = terms.isEmpty() ? (Expression) Literal.TrueLiteral() : (Expression) terms.get(0);
    for (int i = 1; i < terms.size(); i++) {
      conjunction = new And(conjunction, (Expression) terms.get(i));
    }
    return conjunction;
  }

  /** Returns a copy of a plan in which one node is replaced. */
  static LogicalPlan substitute(LogicalPlan plan, Object oldNode, Object newNode) {
    if (plan == oldNode) {
      return (LogicalPlan) newNode;
    }
    Object[] children = Plans.list(plan.children()).toArray();
    for (int i = 0; i < children.length; i++) {
      children[i] = substitute((LogicalPlan) children[i], oldNode, newNode);
    }
    return (LogicalPlan) withChildren(plan, children);
  }

  static Object[] arguments(Object node) {
    Object[] arguments = new Object[((Product) node).productArity()];
    for (int i = 0; i < arguments.length; i++) {
      arguments[i] = ((Product) node).productElement(i);
    }
    return arguments;
  }

  /** Returns a copy of a node in which one argument of its constructor is replaced. */
  static Object replace(Object node, Object oldArgument, Object newArgument) {
    Object[] arguments = arguments(node);
    for (int i = 0; i < arguments.length; i++) {
      if (arguments[i] == oldArgument) {
        arguments[i] = newArgument;
      }
    }
    return ((TreeNode) node).makeCopy(arguments);
  }

  static Object withChildren(Object node, Object[] children) {
    return ((TreeNode) node).withNewChildren(seq(Arrays.asList(children)));
  }

  static NamedExpression alias(Expression value, String name) {
    return alias(value, name, NamedExpression.newExprId());
  }

  static NamedExpression alias(Expression value, String name, ExprId id) {
    return new Alias(value, name, id, NOTHING, (Option) Option.empty(), NOTHING);
  }

  static Expression nullOf(Object dataType) {
    return new Literal(null, (DataType) dataType);
  }

  /** Returns a leaf that reads an RDD of a known size. */
  static LogicalPlan leaf(Seq columns, RDD rows, long bytes) {
    Statistics size = new Statistics(BigInt.apply(Math.max(1L, bytes)), (Option) Option.empty(), Statistics.apply$default$3(), false);
    Constructor constructor = LogicalRDD.class.getConstructors()[0];
    Class[] types = constructor.getParameterTypes();
    Object[] arguments = byType(types, new Object[] {NOTHING, rows, new UnknownPartitioning(0), Option.empty(), SparkSession.active()});
    arguments[0] = columns;
    arguments[Arrays.asList(arguments).indexOf(SparkSession.active()) + 1] = Option.apply(size); // it follows the session
    try {
      return (LogicalPlan) constructor.newInstance(arguments);
    } catch (ReflectiveOperationException error) {
      throw Call.unsupported(error);
    }
  }

  /** Plans a part of an optimised plan, as Spark plans a subquery. A Dataset would analyse and optimise it again. */
  static SparkPlan physicalPlan(LogicalPlan plan) throws ReflectiveOperationException {
    SparkSession session = SparkSession.active();
    // With the statement's own execution, adaptive planning would ask for the plan that is still being optimised.
    QueryExecution ownExecution = session.sessionState().executePlan(plan, CommandExecutionMode.SKIP());
    Object[] candidates = {session, plan, new AdaptiveExecutionContext(session, ownExecution)};
    boolean isAdaptive = SQLConf.get().adaptiveExecutionEnabled();
    for (Method method : QueryExecution.class.getMethods()) {
      List types = Arrays.asList((Object[]) method.getParameterTypes());
      boolean takesPlan = method.getName().equals("prepareExecutedPlan") && types.contains(LogicalPlan.class);
      if (takesPlan && types.contains(AdaptiveExecutionContext.class) == isAdaptive) {
        SparkPlan subquery = (SparkPlan) method.invoke(null, byType(method.getParameterTypes(), candidates));
        return ReuseExchangeAndSubquery.apply(subquery); // Spark leaves this step to the subquery's outer plan
      }
    }
    throw new NoSuchMethodException("prepareExecutedPlan");
  }

  /** Chooses the candidate of each parameter's type, and false for a flag. */
  private static Object[] byType(Class[] types, Object[] candidates) {
    Object[] arguments = new Object[types.length];
    Arrays.fill(arguments, Boolean.FALSE);
    for (int i = 0; i < types.length; i++) {
      for (Object candidate : candidates) {
        if (types[i].isInstance(candidate)) {
          arguments[i] = candidate;
        }
      }
    }
    return arguments;
  }
}
