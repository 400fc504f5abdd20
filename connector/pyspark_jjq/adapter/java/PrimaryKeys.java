package jjq.spark;

// since Spark 4.1
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.spark.sql.connector.catalog.TableInfo;
import org.apache.spark.sql.connector.catalog.constraints.Constraint;
import org.apache.spark.sql.connector.catalog.constraints.PrimaryKey;
import org.apache.spark.sql.connector.expressions.NamedReference;
// end

/** Turns a PRIMARY KEY into the table property key, and refuses all other constraints. */
final class PrimaryKeys {
  static final String PROPERTY = "key";

  private PrimaryKeys() {}

  // since Spark 4.1
  static Map<String, String> propertiesOf(TableInfo table) {
    Map<String, String> properties = new HashMap<String, String>(table.properties());
    Constraint[] constraints = table.constraints();
    for (int i = 0; constraints != null && i < constraints.length; i++) {
      String columns = columnsOf(constraints[i]);
      for (Object name : properties.keySet()) {
        if (((String) name).matches("(?i)(option[.])?" + PROPERTY)) {
          throw Call.refuse("two_keys");
        }
      }
      properties.put(PROPERTY, columns);
    }
    return properties;
  }

  static String columnsOf(Constraint constraint) {
    if (!(constraint instanceof PrimaryKey)) {
      throw Call.refuse("constraint");
    }
    List<String> names = new ArrayList<String>();
    for (NamedReference column : ((PrimaryKey) constraint).columns()) {
      names.add(String.join(".", column.fieldNames()));
    }
    return String.join(",", names);
  }
  // end
}
