package jjq.spark.table;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.LinkedHashMap;
import java.util.Map;
import jjq.spark.host.Call;

/**
 * The ends of the topics that one query reads. Python finds each once, so all scans of a table see
 * the same rows.
 *
 * <p>Spark does not tell a scan its query. But one thread builds all scans of a query before it
 * plans any, so they share the thread's moment until one of them is planned. A moment is therefore
 * never earlier than its scans, and every micro-batch has a new one. A DataFrame of format("jjq")
 * has a {@link FirstUse} instead.
 */
public class Moment {
  private static final int KEPT_CALLS = 16;
  private static final ThreadLocal<Moment> OPEN = new ThreadLocal<Moment>();

  private volatile boolean closed;
  private volatile JsonNode ends = Call.JSON.createObjectNode();
  private final Map<Object, Object> calls =
      new LinkedHashMap<Object, Object>(KEPT_CALLS, 0.75f, true); // by request

  @SuppressWarnings("cast")
  public static Moment ofQuery() {
    Moment moment = (Moment) OPEN.get();
    if (moment == null || moment.closed) {
      moment = new Moment();
      OPEN.set(moment);
    }
    return moment;
  }

  /** Callers hold this object's lock from here until {@link #keep}. */
  public ObjectNode addTo(ObjectNode arguments) {
    closed = true;
    ObjectNode copy = arguments.deepCopy();
    copy.set("moment", ends);
    return copy;
  }

  public JsonNode keep(JsonNode answer) {
    ends = answer.get("moment");
    return answer;
  }

  JsonNode ends() {
    return ends;
  }

  /**
   * Returns an answered call. A repeated request keeps its plan, as the static side of a stream's
   * join does in every micro-batch. `isAction` is false if Spark may only be planning the query, as
   * for cache() or explain().
   */
  public synchronized Call ask(String operation, ObjectNode arguments, boolean isAction) {
    String request = operation + arguments;
    Call call = (Call) calls.get(request);
    if (call == null) {
      call = new Call(operation, addTo(arguments));
      keep(call.answer());
      calls.put(request, call);
      if (calls.size() > KEPT_CALLS) {
        calls.remove(calls.keySet().iterator().next());
      }
    }
    return call;
  }
}
