package jjq.spark.stream;

import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import jjq.spark.internals.RunningQuery;
import org.apache.spark.sql.connector.read.streaming.Offset;
import org.apache.spark.sql.connector.read.streaming.ReadLimit;
import org.slf4j.LoggerFactory;

/**
 * A query's streams with eventTimeOrder. They advance like the topics of one source: they fix their
 * backlogs in the same trigger, and end each micro-batch at the earliest time that one of them
 * proposes. That is safe for any plan.
 */
final class OrderedStreams {
  private static final long NO_BACKLOG = Long.MAX_VALUE;

  private final List<TopicStream> streams = new ArrayList<TopicStream>();
  private boolean hasOtherSources;
  private Offset[] starts;
  private Offset[] ends; // those that Spark has not yet asked for in this trigger

  static OrderedStreams of(TopicStream stream) {
    if (stream.group == null) {
      OrderedStreams group = new OrderedStreams();
      for (Object source : RunningQuery.sources()) {
        if (!isOrdered(source)) {
          group.hasOtherSources = Watermarks.mixSources();
        } else if (!group.streams.contains(source)) {
          group.streams.add((TopicStream) source);
          ((TopicStream) source).group = group;
        }
      }
    }
    return stream.group;
  }

  static boolean isOrdered(Object source) {
    return source instanceof TopicStream && ((TopicStream) source).isOrdered;
  }

  /** Spark asks each stream once in a trigger. The first of these calls chooses all ends. */
  @SuppressWarnings("cast")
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

  @SuppressWarnings("cast")
  private void chooseEnds(ReadLimit limit) {
    ends = new Offset[starts.length];
    boolean isReplaying = earliest(starts) != NO_BACKLOG;
    boolean[] waits =
        new boolean
            [starts.length]; // its newer records would move the watermark past the other backlogs
    for (int i = 0; i < ends.length; i++) {
      waits[i] = isReplaying && time(starts[i]) == NO_BACKLOG;
      ends[i] = waits[i] ? starts[i] : ((TopicStream) streams.get(i)).ownEnd(starts[i], limit);
    }
    if (!isReplaying
        && !Arrays.equals(starts, ends)) { // records that wait for a minimum would become late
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
      LoggerFactory.getLogger("jjq.spark")
          .warn(
              "the watermark of "
                  + streams
                  + " is shared with a source that jjq's adapter does not read with eventTimeOrder,"
                  + " so it may drop rows as late; call withWatermark on each source before the"
                  + " union or join, and leave multipleWatermarkPolicy at min");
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
