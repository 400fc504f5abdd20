package jjq.spark.catalog;

import java.util.ArrayList; // since Spark 4.1
import java.util.HashMap; // since Spark 4.1
import java.util.List; // since Spark 4.1
import java.util.Map; // since Spark 4.1
import jjq.spark.host.Call;
import org.apache.spark.sql.connector.catalog.TableInfo; // since Spark 4.1
import org.apache.spark.sql.connector.catalog.constraints.Constraint; // since Spark 4.1
import org.apache.spark.sql.connector.catalog.constraints.PrimaryKey; // since Spark 4.1
import org.apache.spark.sql.connector.expressions.NamedReference; // since Spark 4.1

/** Turns a PRIMARY KEY into the table property key, and refuses all other constraints. */
public final class PrimaryKeys {
  public static final String PROPERTY = "key";

  private PrimaryKeys() {}

  // since Spark 4.1
  public static Map<String, String> propertiesOf(TableInfo table) {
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

  public static String columnsOf(Constraint constraint) {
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
