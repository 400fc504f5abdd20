package jjq.spark;

import java.util.HashMap;
import java.util.Map;
import java.util.WeakHashMap;

/** Warns once if a running query scans a large keyed table in a second micro-batch; see read/repeated_scans.py. */
final class RepeatedScans {
  private static final Long WARNED = Long.valueOf(-1L);
  private static final Map<Object, Object> BY_QUERY = new WeakHashMap<Object, Object>();

  private final Map<Object, Object> firstBatches = new HashMap<Object, Object>(); // by topic

  private RepeatedScans() {}

  static void count(String topic) {
    Object query = RunningQuery.current();
    if (query != null && isFirstRepeat(query, topic, Long.valueOf(RunningQuery.batch()))) {
      new Call("repeated_scan", Call.JSON.createObjectNode().put("name", topic)).answer();
    }
  }

  private static synchronized boolean isFirstRepeat(Object query, String topic, Long batch) {
    BY_QUERY.putIfAbsent(query, new RepeatedScans());
    RepeatedScans scans = (RepeatedScans) BY_QUERY.get(query);
    Object firstBatch = scans.firstBatches.putIfAbsent(topic, batch);
    if (firstBatch == null || firstBatch.equals(batch) || firstBatch.equals(WARNED)) {
      return false;
    }
    scans.firstBatches.put(topic, WARNED);
    return true;
  }
}
