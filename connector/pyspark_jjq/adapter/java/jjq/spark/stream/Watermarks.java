package jjq.spark.stream;

import java.util.ArrayList;
import java.util.List;
import jjq.spark.internals.PlanNodes;
import jjq.spark.internals.RunningQuery;
import org.apache.spark.sql.catalyst.plans.logical.CTERelationRef;
import org.apache.spark.sql.catalyst.plans.logical.EventTimeWatermark;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.execution.datasources.v2.StreamingDataSourceV2ScanRelation;
import org.apache.spark.sql.internal.SQLConf;

/** The watermarks of the running query. Only warnings depend on these answers. */
final class Watermarks {
  private Watermarks() {}

  static boolean exist() {
    return !all().isEmpty();
  }

  /**
   * In a query with ordered sources and others, whether one kind may make the rows of the other
   * late.
   */
  static boolean mixSources() {
    if (!exist()) {
      return false;
    }
    List<Object> exposed = reads(RunningQuery.plan());
    for (Object watermark :
        all()) { // Spark takes the minimum, so sources with a watermark of their own are safe
      List<Object> below = reads(watermark);
      if (below.size() == 1 || areOrdered(below)) {
        exposed.removeAll(below);
      }
    }
    boolean found =
        SQLConf.get()
            .getConfString("spark.sql.streaming.multipleWatermarkPolicy")
            .equalsIgnoreCase("max");
    for (Object read : exposed) {
      found |=
          !(read instanceof CTERelationRef); // the sources of its definition are in the list too
    }
    return found;
  }

  private static List<Object> all() {
    List<Object> found = new ArrayList<Object>();
    for (Object node : PlanNodes.nodes(RunningQuery.plan())) {
      if (node instanceof EventTimeWatermark) {
        found.add(node);
      }
    }
    return found;
  }

  private static List<Object> reads(Object plan) {
    List<Object> found = new ArrayList<Object>();
    for (Object node : PlanNodes.nodes(plan)) {
      if (((LogicalPlan) node).isStreaming() && ((LogicalPlan) node).children().length() == 0) {
        found.add(node);
      }
    }
    return found;
  }

  private static boolean areOrdered(List<Object> reads) {
    for (Object read : reads) {
      if (!(read instanceof StreamingDataSourceV2ScanRelation
          && OrderedStreams.isOrdered(((StreamingDataSourceV2ScanRelation) read).stream()))) {
        return false;
      }
    }
    return true;
  }
}
