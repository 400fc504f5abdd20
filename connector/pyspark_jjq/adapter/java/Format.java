package jjq.spark;

import java.util.Collections;
import java.util.HashMap;
import java.util.Map;
import org.apache.spark.sql.connector.catalog.Table;
import org.apache.spark.sql.connector.catalog.TableProvider;
import org.apache.spark.sql.connector.expressions.Transform;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.sql.util.CaseInsensitiveStringMap;

/** The entry point of format("jjq"). Spark creates one for each load, save and use of a table. */
public class Format implements TableProvider {
  private final TableProvider python = Call.newSource();
  private boolean isInferred;

  @Override
  public boolean supportsExternalMetadata() {
    return true;
  }

  @Override
  public StructType inferSchema(CaseInsensitiveStringMap options) {
    isInferred = true;
    Map<String, String> given = new HashMap<String, String>(options.asCaseSensitiveMap());
    given.values().removeAll(Collections.singleton(null)); // Spark 4.1 keeps .option(name, None), but cannot send it to Python
    return python.inferSchema(new CaseInsensitiveStringMap(given));
  }

  @Override
  public Table getTable(StructType schema, Transform[] partitioning, Map<String, String> properties) {
    return new FormatTable(schema, isInferred, python.getTable(schema, partitioning, properties));
  }
}
