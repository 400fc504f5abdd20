package jjq.spark.read;

import java.util.HashMap;
import java.util.Map;
import java.util.WeakHashMap;
import jjq.spark.host.Call;
import jjq.spark.internals.RunningQuery;

/**
 * Warns once if a running query scans a large keyed table in a second micro-batch; see
 * read/repeated_scans.py.
 */
public final class RepeatedScans {
  private static final Long SILENT = Long.valueOf(-1L);
  private static final Map<Object, Object> BY_QUERY = new WeakHashMap<Object, Object>();

  private final Map<Object, Object> firstBatches = new HashMap<Object, Object>(); // by topic

  private RepeatedScans() {}

  static void count(String topic) {
    Object query = RunningQuery.current();
    if (query != null && isFirstRepeat(query, topic, Long.valueOf(RunningQuery.batch()))) {
      new Call("repeated_scan", Call.JSON.createObjectNode().put("name", topic)).answer();
    }
  }

  /**
   * Never warns of a table that the query writes. Spark plans a MERGE that only inserts as a join
   * with its target.
   */
  public static synchronized void exemptTarget(String topic) {
    Object query = RunningQuery.current();
    if (query != null) {
      of(query).firstBatches.put(topic, SILENT);
    }
  }

  private static RepeatedScans of(Object query) {
    BY_QUERY.putIfAbsent(query, new RepeatedScans());
    return (RepeatedScans) BY_QUERY.get(query);
  }

  private static synchronized boolean isFirstRepeat(Object query, String topic, Long batch) {
    RepeatedScans scans = of(query);
    Object firstBatch = scans.firstBatches.putIfAbsent(topic, batch);
    if (firstBatch == null || firstBatch.equals(batch) || firstBatch.equals(SILENT)) {
      return false;
    }
    scans.firstBatches.put(topic, SILENT);
    return true;
  }
}
