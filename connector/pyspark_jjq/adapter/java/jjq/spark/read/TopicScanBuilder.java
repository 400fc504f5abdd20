package jjq.spark.read;

import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import jjq.spark.host.Call;
import jjq.spark.table.BaseTable;
import jjq.spark.table.Filters;
import jjq.spark.table.FirstUse;
import jjq.spark.table.Moment;
import jjq.spark.table.StructFields;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.catalyst.expressions.GenericInternalRow;
import org.apache.spark.sql.connector.expressions.Expression;
import org.apache.spark.sql.connector.expressions.GeneralScalarExpression;
import org.apache.spark.sql.connector.expressions.NamedReference;
import org.apache.spark.sql.connector.expressions.NullOrdering;
import org.apache.spark.sql.connector.expressions.SortDirection;
import org.apache.spark.sql.connector.expressions.SortOrder;
import org.apache.spark.sql.connector.expressions.aggregate.AggregateFunc;
import org.apache.spark.sql.connector.expressions.aggregate.Aggregation;
import org.apache.spark.sql.connector.expressions.aggregate.CountStar;
import org.apache.spark.sql.connector.expressions.aggregate.Max;
import org.apache.spark.sql.connector.expressions.aggregate.Min;
import org.apache.spark.sql.connector.expressions.filter.Predicate;
import org.apache.spark.sql.connector.read.LocalScan;
import org.apache.spark.sql.connector.read.Scan;
import org.apache.spark.sql.connector.read.SupportsPushDownAggregates;
import org.apache.spark.sql.connector.read.SupportsPushDownRequiredColumns;
import org.apache.spark.sql.connector.read.SupportsPushDownTopN;
import org.apache.spark.sql.connector.read.SupportsPushDownV2Filters;
import org.apache.spark.sql.types.DataTypes;
import org.apache.spark.sql.types.StructField;
import org.apache.spark.sql.types.StructType;

/** Collects the columns, filters and order of one reference to a table. */
public final class TopicScanBuilder
    implements SupportsPushDownRequiredColumns,
        SupportsPushDownV2Filters,
        SupportsPushDownAggregates,
        SupportsPushDownTopN {

  private final BaseTable table;
  private final ObjectNode arguments;
  private final boolean counted; // Python can count the rows without reading them
  private final boolean hasWhere; // that option may test fields that Spark does not ask for
  private final FirstUse fixed; // null if the read has the moment of its query
  private StructType schema;
  private boolean counts;
  private boolean isTarget;

  public TopicScanBuilder(
      BaseTable table, ObjectNode arguments, boolean counted, boolean hasWhere, FirstUse fixed) {
    this.table = table;
    this.arguments = arguments;
    this.counted = counted;
    this.hasWhere = hasWhere;
    this.fixed = fixed;
    schema = table.schema;
  }

  /**
   * For the target of a MERGE, UPDATE or DELETE, which Spark would otherwise read twice to find a
   * runtime filter.
   */
  public TopicScanBuilder withoutRuntimeFilters() {
    isTarget = true;
    return this;
  }

  @Override
  public void pruneColumns(StructType wanted) {
    ArrayNode columns = arguments.putArray("columns");
    StructType structs = new StructType();
    schema = new StructType();
    for (StructField used : wanted.fields()) {
      StructField whole = table.field(used.name());
      StructField field = hasWhere ? whole : StructFields.narrowed(whole, used);
      columns.add(used.name());
      schema = schema.add(field);
      if (!field.equals(whole)) {
        structs = structs.add(field);
      }
    }
    arguments.remove("structs");
    if (structs.length() > 0) {
      arguments.put("structs", structs.json());
    }
  }

  /** Returns all the filters, so Spark checks each again, and pushes no aggregate past them. */
  @Override
  public Predicate[] pushPredicates(Predicate[] predicates) {
    ArrayNode filters = arguments.putArray("filters");
    ArrayNode texts = arguments.putArray("filterTexts");
    for (Predicate each : predicates) {
      if (isRandom(each)) { // it must see the rows that later filters remove
        break;
      }
      Filters.encode(each, filters.addObject());
      try {
        texts.add(each.describe());
      } catch (RuntimeException unprintable) {
        texts.add(each.name());
      }
    }
    return predicates;
  }

  private static boolean isRandom(Expression expression) {
    boolean found =
        expression instanceof GeneralScalarExpression
            && ((GeneralScalarExpression) expression).name().equals("RAND");
    for (Expression child : expression.children()) {
      found |= isRandom(child);
    }
    return found;
  }

  @Override
  public Predicate[] pushedPredicates() {
    return new Predicate[0];
  }

  /**
   * For min and max, Spark still aggregates, but the scan leaves out rows that cannot be the
   * result.
   */
  @Override
  public boolean pushAggregation(Aggregation aggregation) {
    AggregateFunc[] functions = aggregation.aggregateExpressions();
    if (aggregation.groupByExpressions().length > 0) {
      return false;
    }
    counts = counted && functions.length == 1 && functions[0] instanceof CountStar;
    if (counts && fixed != null) { // offsets do not give the number of a table's current rows
      counts = !fixed.isLatestByKey(arguments);
    }
    ArrayNode firstRows = arguments.arrayNode();
    for (AggregateFunc function : functions) {
      if (!(function instanceof Min || function instanceof Max)
          || !(function.children()[0] instanceof NamedReference)) {
        return counts;
      }
      addFirstRows(firstRows, function.children()[0], function instanceof Max, false, 1);
    }
    arguments.set("firstRows", firstRows);
    return false;
  }

  /** Only the first sort key is used. Spark still sorts and limits. */
  @Override
  public boolean pushTopN(SortOrder[] orders, int limit) {
    if (counts || orders.length == 0 || !(orders[0].expression() instanceof NamedReference)) {
      return false;
    }
    boolean descending = orders[0].direction() == SortDirection.DESCENDING;
    boolean nullsFirst = orders[0].nullOrdering() == NullOrdering.NULLS_FIRST;
    addFirstRows(
        arguments.putArray("firstRows"), orders[0].expression(), descending, nullsFirst, limit);
    return true;
  }

  private static void addFirstRows(
      ArrayNode all, Expression column, boolean descending, boolean nullsFirst, int limit) {
    ObjectNode order = all.addObject().put("descending", descending).put("nulls_first", nullsFirst);
    Filters.encode(column, order.put("limit", limit));
  }

  @Override
  public Scan build() {
    ObjectNode built = arguments.deepCopy();
    Moment moment = fixed == null ? Moment.ofQuery() : (Moment) fixed;
    if (counts) {
      return new Count(built, moment);
    }
    if (fixed != null) {
      fixed.addScan(schema);
    }
    return new TopicScan(table, built, schema, isTarget, moment);
  }

  /**
   * A row count that reads no data. Spark also presents count(DISTINCT constant) as count(*), and
   * then sums the distinct partial counts. So n rows are reported as n - 1, n - 1 and 2 - n, whose
   * sum is n, and whose distinct sum is 1.
   */
  private static final class Count implements LocalScan {
    private final Moment moment;
    private final ObjectNode arguments;

    Count(ObjectNode arguments, Moment moment) {
      this.moment = moment;
      this.arguments = arguments;
    }

    @Override
    public StructType readSchema() {
      return new StructType().add("count", DataTypes.LongType, false);
    }

    @Override
    public InternalRow[] rows() {
      synchronized (moment) {
        long count =
            moment.keep(new Call("count", moment.addTo(arguments)).answer()).get("count").asLong();
        if (count == 0) {
          return new InternalRow[] {row(0)};
        }
        return new InternalRow[] {row(count - 1), row(count - 1), row(2 - count)};
      }
    }

    private static InternalRow row(long count) {
      return new GenericInternalRow(new Object[] {Long.valueOf(count)});
    }
  }
}
