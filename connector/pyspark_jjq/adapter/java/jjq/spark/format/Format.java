package jjq.spark.format;

import java.util.Collections;
import java.util.HashMap;
import java.util.Map;
import jjq.spark.host.Call;
import jjq.spark.host.Host;
import jjq.spark.host.Interpreter;
import org.apache.spark.sql.connector.catalog.Table;
import org.apache.spark.sql.connector.catalog.TableProvider;
import org.apache.spark.sql.connector.expressions.Transform;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.util.CaseInsensitiveStringMap;

/** The entry point of format("jjq"). Spark creates one for each load, save and use of a table. */
public class Format implements TableProvider {
  private static final String[] SELECTORS = {"topic", "subscribe", "subscribePattern", "assign"};

  private TableProvider plain; // the source without the adapter, if it was needed
  private CaseInsensitiveStringMap inferredWith; // null if the schema is the user's or a table's

  @Override
  public boolean supportsExternalMetadata() {
    return true;
  }

  @Override
  public StructType inferSchema(CaseInsensitiveStringMap options) {
    Map<String, String> given = new HashMap<String, String>(options.asCaseSensitiveMap());
    given
        .values()
        .removeAll(
            Collections.singleton(
                null)); // Spark 4.1 keeps .option(name, None), but cannot send it to Python
    CaseInsensitiveStringMap own = new CaseInsensitiveStringMap(given);
    boolean isAdapted = !FormatTable.setting().equalsIgnoreCase("false") && Host.isAvailable();
    StructType schema =
        isAdapted
            ? Call.schema(new Call("schema", FormatTable.arguments(own)).answer())
            : plain().inferSchema(own);
    inferredWith = own;
    return schema;
  }

  @Override
  public Table getTable(
      StructType schema, Transform[] partitioning, Map<String, String> properties) {
    return new FormatTable(
        schema,
        partitioning,
        inferredWith != null,
        this,
        topicsIn(new CaseInsensitiveStringMap(properties)));
  }

  /**
   * Returns the value of the option that selects the topics, or null if the rows of a write name
   * their own.
   */
  private static String topicsIn(CaseInsensitiveStringMap options) {
    for (String option : SELECTORS) {
      Object topics = options.get(option);
      if (topics != null) {
        return topics.toString();
      }
    }
    return null;
  }

  synchronized TableProvider plain() {
    if (plain == null) {
      plain = Interpreter.plainSource();
      if (inferredWith != null) { // Python remembers that it has inferred the schema
        plain.inferSchema(inferredWith);
      }
    }
    return plain;
  }
}
