package jjq.spark.table;

import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import org.apache.spark.sql.connector.expressions.Expression;
import org.apache.spark.sql.connector.expressions.Literal;
import org.apache.spark.sql.connector.expressions.NamedReference;
import org.apache.spark.sql.connector.expressions.filter.Predicate;
import org.apache.spark.unsafe.types.UTF8String;

/** Encodes Spark's filters as the JSON that adapter/filters.py reads. */
public final class Filters {
  private static final int MAX_DEPTH = 100; // of a filter; Python cannot pickle a much deeper one

  private Filters() {}

  public static void encode(Predicate[] predicates, ArrayNode json) {
    for (Predicate each : predicates) {
      encode(each, json.addObject(), 0);
    }
  }

  public static void encode(Expression expression, ObjectNode json) {
    encode(expression, json, 0);
  }

  /**
   * Literals keep Spark's internal form, such as microseconds. Any other kind of expression stays
   * an empty object.
   */
  private static void encode(Expression expression, ObjectNode json, int depth) {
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
    } else if (expression instanceof Predicate && depth < MAX_DEPTH) {
      Predicate predicate = (Predicate) expression;
      encodeChildren(predicate, json.put("name", predicate.name()).putArray("children"), depth + 1);
    }
  }

  /** A chain of ANDs or of ORs becomes one list. */
  private static void encodeChildren(Predicate parent, ArrayNode json, int depth) {
    for (Expression child : parent.children()) {
      if (child instanceof Predicate
          && ((Predicate) child).name().equals(parent.name())
          && parent.name().matches("AND|OR")) {
        encodeChildren((Predicate) child, json, depth);
      } else {
        encode(child, json.addObject(), depth);
      }
    }
  }
}
