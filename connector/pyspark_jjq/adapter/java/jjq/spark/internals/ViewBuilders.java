package jjq.spark.internals;

// since Spark 4.2
import java.util.Map;
import org.apache.spark.sql.connector.catalog.View;
import org.apache.spark.sql.types.DataType;
import org.apache.spark.sql.types.StructType;

/**
 * Calls the public methods of View.Builder that Janino cannot, because a class that is not public
 * declares them.
 */
public final class ViewBuilders {
  private ViewBuilders() {}

  public static void setPropertiesAndSchema(
      View.Builder view, Map<?, ?> properties, DataType schema) {
    try {
      View.Builder.class.getMethod("withProperties", Map.class).invoke(view, properties);
      View.Builder.class.getMethod("withSchema", StructType.class).invoke(view, schema);
    } catch (ReflectiveOperationException error) {
      throw new IllegalStateException("jjq's views do not work on this Spark", error);
    }
  }
}
// end
