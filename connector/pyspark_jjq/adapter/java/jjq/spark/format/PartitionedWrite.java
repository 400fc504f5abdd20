package jjq.spark.format;

import java.util.HashMap;
import java.util.Map;
import java.util.StringJoiner;
import org.apache.spark.sql.connector.expressions.Transform;
import org.apache.spark.sql.connector.write.LogicalWriteInfo;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.util.CaseInsensitiveStringMap;

/** Passes the partitionBy of a format("jjq") write to Python, as the option partitionedBy. */
final class PartitionedWrite implements LogicalWriteInfo {
  private static final String OPTION = "partitionedBy";

  private final LogicalWriteInfo write;
  private final String columns;

  private PartitionedWrite(LogicalWriteInfo write, String columns) {
    this.write = write;
    this.columns = columns;
  }

  static LogicalWriteInfo of(LogicalWriteInfo write, Transform[] partitioning) {
    if (partitioning.length == 0) {
      return write;
    }
    StringJoiner terms = new StringJoiner(",");
    for (Transform transform : partitioning) {
      terms.add(term(transform));
    }
    String columns = terms.toString();
    Object option = write.options().get(OPTION);
    if (option == null) {
      return new PartitionedWrite(write, columns);
    }
    if (!option.toString().replaceAll(" *, *", ",").equalsIgnoreCase(columns)) {
      throw new IllegalArgumentException(
          "partitionBy names "
              + columns
              + ", but the option "
              + OPTION
              + " names "
              + option
              + "; remove one of them");
    }
    return write;
  }

  /**
   * Returns the name of a plain column without quotes, and anything else as SQL, which Python
   * checks.
   */
  private static String term(Transform transform) {
    if (transform.name().equals("identity")) {
      String[] path = transform.references()[0].fieldNames();
      if (path.length == 1 && !path[0].contains(",")) {
        return path[0];
      }
    }
    return transform.describe();
  }

  @Override
  public CaseInsensitiveStringMap options() {
    Map<String, String> options = new HashMap<String, String>(write.options().asCaseSensitiveMap());
    options.put(OPTION, columns);
    return new CaseInsensitiveStringMap(options);
  }

  @Override
  public String queryId() {
    return write.queryId();
  }

  @Override
  public StructType schema() {
    return write.schema();
  }
}
