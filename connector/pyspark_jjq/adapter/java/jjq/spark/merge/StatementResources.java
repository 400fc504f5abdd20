package jjq.spark.merge;

import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.apache.spark.SparkContext;
import org.apache.spark.api.java.JavaRDD;
import org.apache.spark.api.java.JavaSparkContext;
import org.apache.spark.broadcast.Broadcast;
import org.apache.spark.scheduler.SparkListener;
import org.apache.spark.scheduler.SparkListenerEvent;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.execution.SQLExecution;
import org.apache.spark.sql.execution.ui.SparkListenerSQLExecutionEnd;
import org.apache.spark.storage.StorageLevel;

/**
 * Saved RDDs and broadcasts, which are released when their statement ends, even if it fails or is
 * cancelled.
 */
final class StatementResources extends SparkListener {
  private final SparkContext context = SparkSession.active().sparkContext();
  private final long executionId =
      Long.parseLong(context.getLocalProperty(SQLExecution.EXECUTION_ID_KEY()));
  private final List<Object> savedRdds = new CopyOnWriteArrayList<Object>();
  private final List<Object> broadcasts = new CopyOnWriteArrayList<Object>();

  static StatementResources ofRunningStatement() {
    StatementResources resources = new StatementResources();
    resources.context.addSparkListener(resources);
    return resources;
  }

  /** On disk, the rows take no memory from the join. */
  JavaRDD<?> save(JavaRDD<?> rdd) {
    savedRdds.add(rdd);
    return rdd.persist(StorageLevel.DISK_ONLY());
  }

  Broadcast<?> broadcast(byte[] value) {
    Broadcast<?> broadcast = new JavaSparkContext(context).broadcast(value);
    broadcasts.add(broadcast);
    return broadcast;
  }

  @Override
  public void onOtherEvent(SparkListenerEvent event) {
    if (!(event instanceof SparkListenerSQLExecutionEnd)
        || ((SparkListenerSQLExecutionEnd) event).executionId() != executionId) {
      return;
    }
    if (context.isStopped()) {
      return;
    }
    context.removeSparkListener(this);
    for (Object rdd : savedRdds) {
      ((JavaRDD) rdd).unpersist(false);
    }
    for (Object broadcast : broadcasts) {
      ((Broadcast) broadcast).destroy();
    }
  }
}
