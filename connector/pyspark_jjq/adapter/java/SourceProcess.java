package jjq.spark;

import java.util.Arrays;
import org.apache.spark.sql.connector.read.Scan;
import org.apache.spark.sql.connector.read.streaming.MicroBatchStream;
import org.slf4j.LoggerFactory;

/** Starts the Python process of a stream's source, and makes sure that it ends with the query. */
final class SourceProcess {
  private static final int ATTEMPTS = 4; // Spark allows each 10 s, which a busy driver can exceed

  private SourceProcess() {}

  /** Call this from the thread of the query. */
  static MicroBatchStream start(Scan scan, String checkpoint) {
    for (int attempt = 1; attempt < ATTEMPTS; attempt++) {
      try {
        return stoppedWithQuery(scan.toMicroBatchStream(checkpoint));
      } catch (Throwable error) {
        if (Thread.currentThread().isInterrupted() || !isFailedConnection(error)) {
          org.apache.spark.unsafe.Platform.throwException(error); // Spark's exceptions are checked, but not declared
        }
        LoggerFactory.getLogger("jjq.spark").warn("the Python process of a source did not connect; trying again");
      }
    }
    return stoppedWithQuery(scan.toMicroBatchStream(checkpoint));
  }

  /**
   * The process was too slow, or a client of a stopped server reached Spark's temporary port first. Spark takes that
   * client's first bytes for the length of a secret, which may not fit in its heap.
   */
  private static boolean isFailedConnection(Throwable error) {
    return String.valueOf(error.getMessage()).contains("failed to connect back")
        || (error instanceof OutOfMemoryError && Arrays.toString((Object[]) error.getStackTrace()).contains("SocketAuthHelper"));
  }

  /** Spark stops a query's sources only if it has created all of them. A second stop has no effect. */
  private static MicroBatchStream stoppedWithQuery(final MicroBatchStream python) {
    final Thread query = Thread.currentThread();
    Thread watcher = new Thread("jjq source of " + query.getName()) {
      @Override
      public void run() {
        try {
          query.join();
        } catch (InterruptedException exiting) {
          return;
        }
        python.stop();
      }
    };
    watcher.setDaemon(true);
    watcher.start();
    return python;
  }
}
