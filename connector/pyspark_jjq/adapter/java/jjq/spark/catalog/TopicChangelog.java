package jjq.spark.catalog;

// since Spark 4.2
import com.fasterxml.jackson.databind.node.ObjectNode;
import jjq.spark.host.Call;
import jjq.spark.read.TopicScanBuilder;
import org.apache.spark.sql.connector.catalog.Changelog;
import org.apache.spark.sql.connector.catalog.ChangelogContext;
import org.apache.spark.sql.connector.catalog.ChangelogRange;
import org.apache.spark.sql.connector.catalog.Column;
import org.apache.spark.sql.connector.read.ScanBuilder;
import org.apache.spark.sql.util.CaseInsensitiveStringMap;

/**
 * A table's change feed for the CHANGES clause. Python turns the clause into the options of a read.
 */
public final class TopicChangelog implements Changelog {
  private final TopicTable feed;
  private final ObjectNode clause;

  public TopicChangelog(TopicTable feed, ObjectNode clause) {
    this.feed = feed;
    this.clause = clause;
  }

  public static ObjectNode describe(ChangelogContext context) {
    ObjectNode clause =
        Call.JSON.createObjectNode().put("deduplication", context.deduplicationMode().value());
    if (context.range() instanceof ChangelogRange.VersionRange) {
      ChangelogRange.VersionRange range = (ChangelogRange.VersionRange) context.range();
      clause
          .put("unit", "version")
          .put("start", range.startingVersion())
          .putPOJO("end", range.endingVersion().orElse(null));
      clause
          .put("includes_start", range.startingBoundInclusive())
          .put("includes_end", range.endingBoundInclusive());
    } else if (context.range() instanceof ChangelogRange.TimestampRange) {
      ChangelogRange.TimestampRange range = (ChangelogRange.TimestampRange) context.range();
      clause
          .put("unit", "time")
          .put("start", range.startingTimestamp())
          .putPOJO("end", range.endingTimestamp().orElse(null));
      clause
          .put("includes_start", range.startingBoundInclusive())
          .put("includes_end", range.endingBoundInclusive());
    }
    return clause;
  }

  @Override
  public String name() {
    return feed.name();
  }

  @Override
  public Column[] columns() {
    return feed.columns();
  }

  @Override
  public boolean containsCarryoverRows() {
    return false;
  }

  /**
   * Spark asks only in order to compute net changes, which Python has refused. It would require a
   * row ID otherwise.
   */
  @Override
  public boolean containsIntermediateChanges() {
    return false;
  }

  @Override
  public boolean representsUpdateAsDeleteAndInsert() {
    return false;
  }

  @Override
  public ScanBuilder newScanBuilder(CaseInsensitiveStringMap options) {
    ObjectNode arguments = feed.arguments(options);
    arguments.set("changes_clause", clause);
    return new TopicScanBuilder(feed, arguments, false, options.containsKey("where"), null);
  }
}
// end
