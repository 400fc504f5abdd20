package jjq.spark.catalog;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Collections;
import java.util.Iterator;
import jjq.spark.host.Call;
import jjq.spark.table.CachedQueries;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.catalyst.expressions.GenericInternalRow;
import org.apache.spark.sql.connector.catalog.procedures.BoundProcedure;
import org.apache.spark.sql.connector.catalog.procedures.ProcedureParameter;
import org.apache.spark.sql.connector.catalog.procedures.UnboundProcedure;
import org.apache.spark.sql.connector.read.LocalScan;
import org.apache.spark.sql.connector.read.Scan;
import org.apache.spark.sql.types.DataTypes;
import org.apache.spark.sql.types.StructType;
import org.apache.spark.unsafe.types.UTF8String;

/** A procedure of adapter/procedures.py. Its one argument and its one result are JSON. */
public final class TableProcedure implements UnboundProcedure, BoundProcedure {
  private final String name;
  private final ObjectNode request;

  public TableProcedure(String name, ObjectNode request) {
    this.name = name;
    this.request = request.put("procedure", name);
  }

  @Override
  public String name() {
    return name;
  }

  @Override
  public String description() {
    return "a call of pyspark_jjq.Table";
  }

  @Override
  public BoundProcedure bind(StructType argumentTypes) {
    return this;
  }

  @Override
  public ProcedureParameter[] parameters() {
    return new ProcedureParameter[] {
      ProcedureParameter.in("arguments", DataTypes.BinaryType).build()
    };
  }

  @Override
  public boolean isDeterministic() {
    return false;
  }

  @Override
  public Iterator<Scan> call(InternalRow arguments) {
    request.put("arguments", UTF8String.fromBytes(arguments.getBinary(0)).toString());
    JsonNode answer = new Call("procedure", request).answer();
    if (answer.has("changed_topic")) {
      CachedQueries.refresh(answer.get("changed_topic").asText());
    }
    Scan result = new Result(answer.get("result").asText());
    return Collections.singletonList(result).iterator();
  }

  private static final class Result implements LocalScan {
    private final String text;

    Result(String text) {
      this.text = text;
    }

    @Override
    public StructType readSchema() {
      return new StructType().add("result", DataTypes.StringType);
    }

    @Override
    public InternalRow[] rows() {
      return new InternalRow[] {new GenericInternalRow(new Object[] {UTF8String.fromString(text)})};
    }
  }
}
