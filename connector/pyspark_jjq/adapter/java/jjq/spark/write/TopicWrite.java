package jjq.spark.write;

import com.fasterxml.jackson.databind.node.ObjectNode;
import jjq.spark.host.Link;
import jjq.spark.internals.RunningQuery;
import jjq.spark.read.RepeatedScans;
import jjq.spark.realtime.RealTimeWrite; // since Spark 4.2
import jjq.spark.table.BaseTable;
import jjq.spark.table.Filters;
import jjq.spark.table.Moment;
import org.apache.spark.sql.connector.expressions.filter.Predicate;
import org.apache.spark.sql.connector.write.BatchWrite;
import org.apache.spark.sql.connector.write.SupportsDynamicOverwrite;
import org.apache.spark.sql.connector.write.SupportsOverwriteV2;
import org.apache.spark.sql.connector.write.Write;
import org.apache.spark.sql.connector.write.WriteBuilder;
import org.apache.spark.sql.connector.write.streaming.StreamingWrite;
import org.apache.spark.sql.internal.connector.SupportsStreamingUpdateAsAppend;
import org.apache.spark.sql.types.StructType;

/**
 * One write to a table. It shares the moment of its statement's scans, so Python knows what the
 * statement has read.
 */
public final class TopicWrite
    implements SupportsOverwriteV2,
        SupportsDynamicOverwrite,
        SupportsStreamingUpdateAsAppend,
        Write {
  private final Moment moment = Moment.ofQuery();
  private final ObjectNode commitRequest = Link.request("commit");
  private final BaseTable table;
  private final String topic; // null if the rows name their topics
  private final ObjectNode arguments;
  private final StructType schema;
  private BatchWrite begunJob;

  public TopicWrite(BaseTable table, String topic, ObjectNode arguments, StructType schema) {
    this.table = table;
    this.topic = topic;
    this.arguments = arguments;
    this.schema = schema;
  }

  @Override
  public WriteBuilder truncate() {
    arguments.put("overwrite", true).put("dynamic", arguments.path("dynamic").asBoolean());
    arguments.put("time_zone", Session.timeZone());
    return this;
  }

  @Override
  public WriteBuilder overwrite(Predicate[] predicates) {
    Filters.encode(predicates, arguments.putArray("where"));
    return truncate();
  }

  @Override
  public WriteBuilder overwriteDynamicPartitions() {
    arguments.put("dynamic", true);
    return truncate();
  }

  @Override
  public Write build() {
    return this;
  }

  /** Checks the write and fixes its read point now, instead of when Spark starts its tasks. */
  public void begin() {
    begunJob = toBatch();
  }

  /** Tells the commit that a MERGE's source has no rows. */
  public void reportEmptySource() {
    commitRequest.put("has_empty_source", true);
  }

  @Override
  public BatchWrite toBatch() {
    if (begunJob != null) {
      return begunJob;
    }
    RunningQuery.describe(arguments);
    RepeatedScans.exemptTarget(topic);
    StructType named = table.beginWrite(arguments, schema, moment, topic);
    return new WriteJob(table, topic, arguments, named, commitRequest, false);
  }

  @Override
  public StreamingWrite toStreaming() {
    // since Spark 4.2
    if (RunningQuery.isRealTime()) {
      return RealTimeWrite.of(arguments, schema, topic);
    }
    // end
    RunningQuery.describe(arguments);
    arguments.put("is_first", !table.hasStreamed).put("aggregates", RunningQuery.aggregates());
    return new WriteJob(table, topic, arguments, schema, commitRequest, true);
  }

  @Override
  public String toString() {
    return table.name();
  }
}
