package jjq.spark;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.util.Collections;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.connector.catalog.SupportsRead;
import org.apache.spark.sql.connector.catalog.SupportsWrite;
import org.apache.spark.sql.connector.catalog.Table;
import org.apache.spark.sql.connector.catalog.TableProvider;
import org.apache.spark.sql.connector.expressions.Transform;
import org.apache.spark.sql.connector.read.Batch;
import org.apache.spark.sql.connector.read.Scan;
import org.apache.spark.sql.connector.write.LogicalWriteInfo;
import org.apache.spark.sql.connector.write.Write;
import org.apache.spark.sql.execution.datasources.DataSourceManager;
import org.apache.spark.sql.types.DataType;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.util.CaseInsensitiveStringMap;

/**
 * One request to the Python data source, which requests.py answers. The request is an option, and the answer comes
 * back in place of an inferred schema. Spark caches a source's plan, so every call has a new source.
 */
final class Call {
  static final ObjectMapper JSON = new ObjectMapper();

  private final TableProvider source = newSource();
  private final CaseInsensitiveStringMap options;
  private JsonNode answer;
  private Batch batch;

  Call(String operation, ObjectNode arguments) {
    ObjectNode request = JSON.createObjectNode().put("operation", operation);
    request.setAll(arguments);
    options = new CaseInsensitiveStringMap(Collections.singletonMap("jjq.catalog", request.toString()));
  }

  /** Spark has no public way to create a Python data source. */
  static TableProvider newSource() {
    try {
      Class<?> type = Class.forName("org.apache.spark.sql.execution.datasources.v2.python.PythonDataSourceV2");
      Object source = type.getConstructor().newInstance();
      type.getMethod("setShortName", String.class).invoke(source, sourceName());
      return (TableProvider) source;
    } catch (ReflectiveOperationException error) {
      throw unsupported(error);
    }
  }

  /** See AdapterSource in source.py. */
  private static String sourceName() {
    DataSourceManager sources = SparkSession.active().sessionState().dataSourceManager();
    return !sources.dataSourceExists("jjq") && sources.dataSourceExists("jjq_python") ? "jjq_python" : "jjq";
  }

  static IllegalStateException unsupported(Throwable cause) {
    return new IllegalStateException(
        "jjq's adapter does not work on this Spark; use format(\"jjq\"), and set spark.jjq.formatAdapter to false", cause);
  }

  static StructType schema(JsonNode json) {
    return (StructType) DataType.fromJson(json.toString());
  }

  /** Python's errors arrive as Spark's AnalysisException. */
  synchronized JsonNode answer() {
    try {
      if (answer == null) {
        answer = JSON.readTree(source.inferSchema(options).fields()[0].metadata().getString("answer"));
      }
      return answer;
    } catch (IOException error) {
      throw new IllegalStateException(error);
    }
  }

  /** The read that the answer has prepared. */
  Scan scan(StructType schema) {
    return ((SupportsRead) table(schema)).newScanBuilder(options).build();
  }

  synchronized Batch batch() {
    if (batch == null) {
      batch = scan(schema(answer().get("schema"))).toBatch();
    }
    return batch;
  }

  Write write(final String queryId, final StructType schema) {
    final CaseInsensitiveStringMap request = options;
    return ((SupportsWrite) table(schema)).newWriteBuilder(new LogicalWriteInfo() {
      @Override public CaseInsensitiveStringMap options() { return request; }
      @Override public String queryId() { return queryId; }
      @Override public StructType schema() { return schema; }
    }).build();
  }

  /** Python raises the error, with its advice. */
  static RuntimeException refuse(String statement) {
    new Call("refuse", JSON.createObjectNode().put("statement", statement)).answer();
    return new UnsupportedOperationException(statement);
  }

  private Table table(StructType schema) {
    return source.getTable(schema, new Transform[0], options);
  }
}
