package jjq.spark.table;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Arrays;
import java.util.Set;
import java.util.TreeSet;
import jjq.spark.host.Call;
import org.apache.spark.sql.types.StructType;

/**
 * The moment that all queries of a DataFrame of format("jjq") share. Its first action fixes it; see
 * first_use.py. A stream that joins the DataFrame has another in each micro-batch.
 */
public final class FirstUse extends Moment {
  private final Set<Object> columns = new TreeSet<Object>(); // of all scans so far
  private final boolean isOfMicroBatch; // which Spark always runs after it has planned it
  private int scans;
  private ObjectNode postponed; // the last request before the first action

  public FirstUse(boolean isOfMicroBatch) {
    this.isOfMicroBatch = isOfMicroBatch;
  }

  public boolean isFixed() {
    return ends().size() > 0;
  }

  /** Whether the DataFrame has only the latest record of each key. Asking fixes its rows. */
  public synchronized boolean isLatestByKey(ObjectNode arguments) {
    if (!isFixed()) {
      keep(new Call("first_use", addTo(arguments)).answer());
    }
    return ends().get("latest_by_key").asBoolean();
  }

  public synchronized void addScan(StructType schema) {
    scans++;
    columns.addAll(Arrays.asList((Object[]) schema.fieldNames()));
  }

  /**
   * Planning costs more than reading a small DataFrame. Its scans therefore share a plan without
   * filters.
   */
  @Override
  public synchronized Call ask(String operation, ObjectNode arguments, boolean isAction) {
    if (!isAction && !isOfMicroBatch && !isFixed()) {
      postponed = arguments;
      return new Call(operation, addTo(arguments));
    }
    if (scans > 1 && isFixed() && ends().get("is_small").asBoolean() && !arguments.has("structs")) {
      ObjectNode shared = arguments.deepCopy();
      shared.remove(
          Arrays.asList(
              "filters", "filterTexts", "firstRows", "columns", "exactTasks", "numberedTasks"));
      Call call =
          super.ask(operation, shared.putPOJO("columns", columns).put("exactTasks", true), true);
      if (operation.equals("size")
          || call.answer().get("columnar").asBoolean()) { // rows would cost more than the plan
        return call;
      }
    }
    return super.ask(operation, arguments, true);
  }

  /** A write is planned before it fills a cache, so it may itself be the first action. */
  public synchronized JsonNode endsForWrite() {
    if (postponed != null && !isFixed()) {
      ask("size", postponed, true);
    }
    return ends();
  }
}
