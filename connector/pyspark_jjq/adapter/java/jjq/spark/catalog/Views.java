package jjq.spark.catalog;

// since Spark 4.2
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Collections;
import java.util.Map;
import java.util.Set;
import jjq.spark.host.Call;
import jjq.spark.internals.ViewBuilders;
import org.apache.spark.sql.connector.catalog.Table;
import org.apache.spark.sql.connector.catalog.TableCapability;
import org.apache.spark.sql.connector.catalog.View;
import org.apache.spark.sql.types.DataType;
import org.apache.spark.sql.types.StructType;

/** Converts views to and from the JSON that a store keeps. */
public final class Views {
  private Views() {}

  public static ObjectNode encode(View view) {
    if (view.viewDependencies() != null) {
      throw Call.refuse("metric_view");
    }
    ObjectNode json =
        Call.JSON
            .createObjectNode()
            .put("sql", view.queryText())
            .put("schema", view.schema().json());
    json.put("schema_mode", view.schemaMode()).putPOJO("query_columns", view.queryColumnNames());
    json.put("catalog", view.currentCatalog()).putPOJO("namespace", view.currentNamespace());
    return json.putPOJO("settings", view.sqlConfigs()).putPOJO("properties", view.properties());
  }

  public static View decode(JsonNode json) {
    View.Builder view = new View.Builder();
    view.withQueryText(json.get("sql").asText()).withSqlConfigs(map(json.get("settings")));
    view.withSchemaMode(json.get("schema_mode").textValue())
        .withQueryColumnNames(strings(json.get("query_columns")));
    view.withCurrentCatalog(json.get("catalog").textValue())
        .withCurrentNamespace(strings(json.get("namespace")));
    ViewBuilders.setPropertiesAndSchema(
        view, map(json.get("properties")), DataType.fromJson(json.get("schema").asText()));
    return view.build();
  }

  /**
   * A view as SHOW TABLE EXTENDED lists it. Spark calls every table MANAGED there, so the comment
   * has the type.
   */
  @SuppressWarnings("deprecation")
  public static Table asListed(final String name, final View view) {
    return new Table() {
      @Override
      public String name() {
        return name;
      }

      @Override
      public StructType schema() {
        return view.schema();
      }

      @Override
      public Set<TableCapability> capabilities() {
        return Collections.emptySet();
      }

      @Override
      public Map<String, String> properties() {
        return Collections.singletonMap("comment", "Type: VIEW");
      }
    };
  }

  private static String[] strings(JsonNode json) {
    return (String[]) (Object) Call.JSON.convertValue(json, String[].class);
  }

  @SuppressWarnings("unchecked")
  private static Map<String, String> map(JsonNode json) {
    return (Map<String, String>) (Object) Call.JSON.convertValue(json, Map.class);
  }
}
// end
