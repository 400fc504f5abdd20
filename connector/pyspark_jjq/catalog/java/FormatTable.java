package jjq.spark;

import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.HashMap;
import java.util.Map;
import org.apache.spark.sql.connector.read.ScanBuilder;
import org.apache.spark.sql.connector.write.LogicalWriteInfo;
import org.apache.spark.sql.connector.write.WriteBuilder;
import org.apache.spark.sql.types.StructField;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.util.CaseInsensitiveStringMap;

/** A table of format("jjq"). It has only columns, because the options of each read or write name the topics. */
final class FormatTable extends BaseTable {
  private static final String[] NOT_COUNTED = {"where", "latestByKey", "readChangeFeed", "liveRead"};

  private final boolean isInferred;
  private final Map<Object, Object> moments = new HashMap<Object, Object>(); // by the options of a read

  FormatTable(StructType schema, boolean isInferred) {
    super(schema);
    this.isInferred = isInferred;
  }

  @Override
  public String name() {
    return "jjq";
  }

  @Override
  public ScanBuilder newScanBuilder(CaseInsensitiveStringMap options) {
    String columns = schema.json();
    ObjectNode arguments = arguments(options);
    arguments.putObject("format").put("schema", columns).put("inferred", isInferred);
    boolean hasSavedOptions = columns.contains("\"jjq.options\""); // see session_tables.py
    boolean counted = !hasSavedOptions;
    for (String option : NOT_COUNTED) {
      counted &= !options.containsKey(option);
    }
    return new TopicScanBuilder(this, arguments, counted, hasSavedOptions || options.containsKey("where"), moment(options));
  }

  /** All queries of a DataFrame share a moment, so its first use fixes its rows. */
  synchronized Moment moment(CaseInsensitiveStringMap options) {
    if (!moments.containsKey(options)) {
      moments.put(options, new Moment());
    }
    return (Moment) moments.get(options);
  }

  @Override
  @SuppressWarnings("cast") // Janino has no generics
  public WriteBuilder newWriteBuilder(LogicalWriteInfo info) {
    ObjectNode arguments = arguments(info.options());
    arguments.putObject("format");
    return new TopicWrite(this, (String) info.options().get("topic"), arguments, info.queryId(), info.schema());
  }

  private static ObjectNode arguments(CaseInsensitiveStringMap options) {
    return Call.JSON.createObjectNode().putPOJO("options", options.asCaseSensitiveMap());
  }

  @Override
  StructField field(String name) {
    return schema.apply(name);
  }

  @Override
  StructType beginWrite(ObjectNode arguments, StructType given, Moment moment, String topic) {
    if (arguments.has("overwrite")) {
      Plans.describeFormatReads(arguments.putArray("reads"), topic);
    }
    return given;
  }

  @Override
  void committed() {}
}
