package jjq.spark;

import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.catalyst.expressions.GenericInternalRow;
import org.apache.spark.sql.connector.expressions.Expression;
import org.apache.spark.sql.connector.expressions.Literal;
import org.apache.spark.sql.connector.expressions.NamedReference;
import org.apache.spark.sql.connector.expressions.aggregate.Aggregation;
import org.apache.spark.sql.connector.expressions.aggregate.CountStar;
import org.apache.spark.sql.connector.expressions.filter.Predicate;
import org.apache.spark.sql.connector.read.LocalScan;
import org.apache.spark.sql.connector.read.Scan;
import org.apache.spark.sql.connector.read.SupportsPushDownAggregates;
import org.apache.spark.sql.connector.read.SupportsPushDownRequiredColumns;
import org.apache.spark.sql.connector.read.SupportsPushDownV2Filters;
import org.apache.spark.sql.types.DataTypes;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.unsafe.types.UTF8String;

/** Collects the columns and filters of one reference to a table. */
final class TopicScanBuilder
    implements SupportsPushDownRequiredColumns, SupportsPushDownV2Filters, SupportsPushDownAggregates {
  private final TopicTable table;
  private final ObjectNode arguments;
  private final boolean counted; // Python can count the rows without reading them
  private StructType schema;
  private boolean counts;

  TopicScanBuilder(TopicTable table, ObjectNode arguments, boolean counted) {
    this.table = table;
    this.arguments = arguments;
    this.counted = counted;
    schema = table.schema();
  }

  @Override
  public void pruneColumns(StructType wanted) {
    ArrayNode columns = arguments.putArray("columns");
    schema = new StructType();
    for (String name : wanted.fieldNames()) {
      columns.add(name);
      schema = schema.add(table.field(name)); // with all its nested fields
    }
  }

  /** Returns all the filters, so Spark checks each again, and pushes no aggregate past them. */
  @Override
  public Predicate[] pushPredicates(Predicate[] predicates) {
    encode(predicates, arguments.putArray("filters"));
    ArrayNode texts = arguments.putArray("filterTexts");
    for (Predicate each : predicates) {
      try {
        texts.add(each.describe());
      } catch (RuntimeException unprintable) {
        texts.add(each.name());
      }
    }
    return predicates;
  }

  @Override
  public Predicate[] pushedPredicates() {
    return new Predicate[0];
  }

  static void encode(Predicate[] predicates, ArrayNode json) {
    for (Predicate each : predicates) {
      encode(each, json.addObject());
    }
  }

  /** Literals keep Spark's internal form, such as microseconds. Any other kind of expression stays an empty object. */
  private static void encode(Expression expression, ObjectNode json) {
    if (expression instanceof NamedReference) {
      ArrayNode path = json.putArray("column");
      for (String name : ((NamedReference) expression).fieldNames()) {
        path.add(name);
      }
    } else if (expression instanceof Literal) {
      Object value = ((Literal<?>) expression).value();
      json.put("type", ((Literal<?>) expression).dataType().json());
      if (value == null) {
        json.putNull("value");
      } else if (value instanceof UTF8String) {
        json.put("value", ((UTF8String) value).getBytes());
      } else if (value instanceof byte[]) {
        json.put("value", (byte[]) value);
      } else if (value instanceof Float) {
        json.put("value", Double.toString(((Float) value).doubleValue()));
      } else {
        json.put("value", value.toString());
      }
    } else if (expression instanceof Predicate) {
      ArrayNode children = json.put("name", ((Predicate) expression).name()).putArray("children");
      for (Expression child : expression.children()) {
        encode(child, children.addObject());
      }
    }
  }

  @Override
  public boolean pushAggregation(Aggregation aggregation) {
    counts = counted
        && aggregation.groupByExpressions().length == 0
        && aggregation.aggregateExpressions().length == 1
        && aggregation.aggregateExpressions()[0] instanceof CountStar;
    return counts;
  }

  @Override
  public Scan build() {
    ObjectNode built = arguments.deepCopy();
    return counts ? (Scan) new Count(built) : new TopicScan(table.name(), built, schema);
  }

  /**
   * A row count that reads no data. Spark also presents count(DISTINCT constant) as count(*), and then sums the distinct
   * partial counts. So n rows are reported as n - 1, n - 1 and 2 - n, whose sum is n, and whose distinct sum is 1.
   */
  private static final class Count implements LocalScan {
    private final Moment moment = Moment.ofQuery();
    private final ObjectNode arguments;

    Count(ObjectNode arguments) {
      this.arguments = arguments;
    }

    @Override
    public StructType readSchema() {
      return new StructType().add("count", DataTypes.LongType, false);
    }

    @Override
    public InternalRow[] rows() {
      synchronized (moment) {
        long count = moment.keep(new Call("count", moment.addTo(arguments)).answer()).get("count").asLong();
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
