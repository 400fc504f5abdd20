package jjq.spark;

import java.io.InterruptedIOException;
import java.io.UncheckedIOException;
import java.util.HashMap;
import java.util.LinkedList;
import java.util.Map;
import org.apache.spark.sql.internal.SQLConf;

/**
 * Limits how many calls of one kind a driver's streams make at a time, because Spark starts and keeps a Python worker
 * for each concurrent call. A slow call stops counting, so one that is stuck does not stop the other streams.
 */
final class CallLimit {
  static final CallLimit START_SOURCE = new CallLimit();
  static final CallLimit PLAN_READ = new CallLimit();
  static final CallLimit PLAN_WRITE = new CallLimit();
  static final CallLimit COMMIT = new CallLimit();

  private static final String SETTING = "spark.jjq.concurrentStreamCalls";
  private static final long SLOW_MS = 2000;
  private static final long SLOW_WITH_START_MS = 10000; // for a call that first starts its worker
  private static final long WORKER_IDLE_MS = 60000; // after which Spark may stop a worker

  private final LinkedList<Object> waiting = new LinkedList<Object>();
  private final Map<Object, Object> countsUntil = new HashMap<Object, Object>(); // by the thread of each running call
  private long hasWorkerUntil = now();

  /** Waits for this thread's turn. Call leave afterwards. */
  synchronized void enter() {
    int limit = limit();
    Object caller = Thread.currentThread();
    waiting.add(caller);
    try {
      while (waiting.getFirst() != caller || counted() >= limit) {
        wait(SLOW_MS / 10);
      }
      boolean startsWorker = this == START_SOURCE || now() >= hasWorkerUntil; // each source has a process of its own
      countsUntil.put(caller, Long.valueOf(now() + (startsWorker ? SLOW_WITH_START_MS : SLOW_MS)));
    } catch (InterruptedException stopped) {
      throw new UncheckedIOException(new InterruptedIOException()); // Spark recognises this as the stop of a query
    } finally {
      waiting.remove(caller);
      notifyAll();
    }
  }

  synchronized void leave() {
    countsUntil.remove(Thread.currentThread());
    hasWorkerUntil = now() + WORKER_IDLE_MS;
    notifyAll();
  }

  private int counted() {
    int count = 0;
    for (Object until : countsUntil.values()) {
      count += ((Long) until).longValue() > now() ? 1 : 0;
    }
    return count;
  }

  private static int limit() {
    String byCores = Integer.toString(Math.max(1, Runtime.getRuntime().availableProcessors() / 2));
    String given = SQLConf.get().getConfString(SETTING, byCores).trim();
    if (!given.matches("[1-9][0-9]{0,8}")) {
      throw new IllegalArgumentException(SETTING + " must be a whole number from 1 to 999999999, not '" + given + "'");
    }
    return Integer.parseInt(given);
  }

  private static long now() {
    return System.nanoTime() / 1000000;
  }
}
