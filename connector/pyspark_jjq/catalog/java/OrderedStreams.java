package jjq.spark;

import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import org.apache.spark.sql.catalyst.plans.logical.EventTimeWatermark;
import org.apache.spark.sql.catalyst.plans.logical.LogicalPlan;
import org.apache.spark.sql.connector.read.streaming.Offset;
import org.apache.spark.sql.connector.read.streaming.ReadLimit;
import org.apache.spark.sql.execution.datasources.v2.StreamingDataSourceV2ScanRelation;
import org.apache.spark.sql.internal.SQLConf;
import org.slf4j.LoggerFactory;
import scala.jdk.javaapi.CollectionConverters;

/**
 * The streams with eventTimeOrder that share a watermark. They advance like the topics of one source: they fix their
 * backlogs in the same trigger, and end each micro-batch at the earliest time that one of them proposes.
 */
@SuppressWarnings("cast") // Janino has no generics
final class OrderedStreams {
  private static final long NO_BACKLOG = Long.MAX_VALUE;

  private final List<TopicStream> streams = new ArrayList<TopicStream>();
  private boolean hasOtherSources;
  private Offset[] starts;
  private Offset[] ends; // those that Spark has not yet asked for in this trigger

  static OrderedStreams of(TopicStream stream) {
    if (stream.group == null) {
      stream.group = new OrderedStreams();
      String policy = SQLConf.get().getConfString("spark.sql.streaming.multipleWatermarkPolicy");
      stream.group.join(stream, RunningQuery.plan(), policy.equalsIgnoreCase("max"));
    }
    return stream.group;
  }

  /** Adds a stream, and all that are linked to it by a watermark. */
  private void join(TopicStream stream, LogicalPlan plan, boolean sharesAll) {
    streams.add(stream);
    stream.group = this;
    for (Object other : sharing(stream, plan, sharesAll)) {
      if (other == null) {
        hasOtherSources = true;
      } else if (!streams.contains(other)) {
        join((TopicStream) other, plan, sharesAll);
      }
    }
  }

  /** The sources under the watermarks of an ordered stream. Null stands for one that is not ordered. */
  private static List<TopicStream> sharing(TopicStream stream, LogicalPlan plan, boolean sharesAll) {
    List<TopicStream> found = new ArrayList<TopicStream>();
    if (sharesAll || plan instanceof EventTimeWatermark) {
      for (Object leaf : list(plan.collectLeaves())) {
        if (((LogicalPlan) leaf).isStreaming()) {
          found.add(ordered(leaf));
        }
      }
      return found.contains(stream) ? found : (List<TopicStream>) new ArrayList<TopicStream>();
    }
    for (Object child : list(plan.children())) {
      found.addAll(sharing(stream, (LogicalPlan) child, false));
    }
    return found;
  }

  private static List<?> list(scala.collection.Seq<?> values) {
    return CollectionConverters.asJava(values);
  }

  private static TopicStream ordered(Object leaf) {
    if (leaf instanceof StreamingDataSourceV2ScanRelation) {
      StreamingDataSourceV2ScanRelation read = (StreamingDataSourceV2ScanRelation) leaf;
      if (read.stream() instanceof TopicStream && read.relation().options().containsKey("eventTimeOrder")) {
        return (TopicStream) read.stream();
      }
    }
    return null;
  }

  /** Spark asks each stream once in a trigger. The first of these calls chooses all ends. */
  Offset end(TopicStream stream, Offset start, ReadLimit limit) {
    if (streams.size() == 1 && !hasOtherSources) {
      return stream.ownEnd(start, limit);
    }
    int index = streams.indexOf(stream);
    if (ends == null || ends[index] == null || !starts[index].equals(start)) {
      starts = new Offset[streams.size()];
      for (int i = 0; i < starts.length; i++) {
        starts[i] = i == index ? start : RunningQuery.startOf((TopicStream) streams.get(i));
      }
      chooseEnds(limit);
    }
    Offset end = ends[index];
    ends[index] = null;
    return end;
  }

  private void chooseEnds(ReadLimit limit) {
    ends = new Offset[starts.length];
    boolean isReplaying = earliest(starts) != NO_BACKLOG;
    boolean[] waits = new boolean[starts.length]; // its newer records would move the watermark past the other backlogs
    for (int i = 0; i < ends.length; i++) {
      waits[i] = isReplaying && time(starts[i]) == NO_BACKLOG;
      ends[i] = waits[i] ? starts[i] : ((TopicStream) streams.get(i)).ownEnd(starts[i], limit);
    }
    if (!isReplaying && !Arrays.equals(starts, ends)) { // records that wait for a minimum would become late
      for (int i = 0; i < ends.length; i++) {
        if (ends[i].equals(starts[i])) {
          ends[i] = ((TopicStream) streams.get(i)).endNow(starts[i]);
        }
      }
    }
    long time = earliest(ends);
    for (int i = 0; i < ends.length; i++) {
      if (!waits[i] && time(ends[i]) > time) {
        ends[i] = ((TopicStream) streams.get(i)).endBefore(starts[i], time);
      }
    }
    if (hasOtherSources && time != NO_BACKLOG) {
      hasOtherSources = false;
      LoggerFactory.getLogger("jjq.spark").warn("the watermark of " + streams + " also follows a source that is not a"
          + " catalog's table with eventTimeOrder, so it may drop rows as late; call withWatermark on each source before"
          + " the union or join, and leave multipleWatermarkPolicy at min");
    }
  }

  private static long earliest(Offset[] offsets) {
    long time = NO_BACKLOG;
    for (Offset offset : offsets) {
      time = Math.min(time, time(offset));
    }
    return time;
  }

  private static long time(Offset offset) {
    return TopicStream.parse(offset).at("/backlog/time").asLong(NO_BACKLOG);
  }
}
