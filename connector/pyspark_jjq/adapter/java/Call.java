package jjq.spark;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import org.apache.spark.sql.connector.read.InputPartition;
import org.apache.spark.sql.types.DataType;
import org.apache.spark.sql.types.StructType;

/** One request to the driver's child, which host/driver.py answers. It is sent when its answer is first needed. */
final class Call {
  static final ObjectMapper JSON = new ObjectMapper();
  static final long IDLE_SECONDS = 60; // of a link, as for Spark's own workers

  final Interpreter interpreter = Interpreter.ofSession();
  private final ObjectNode request;
  private Link.Reply reply;
  private InputPartition[] tasks;
  private String largeTable;

  Call(String operation, ObjectNode arguments) {
    request = Link.request(operation);
    request.setAll(arguments);
  }

  static Link.Reply send(Interpreter interpreter, ObjectNode request, Object[] attachments) throws IOException {
    Link link = Host.link(interpreter, Host.DRIVER, Host.DRIVER);
    try {
      return link.call(request, attachments);
    } finally {
      link.release(IDLE_SECONDS);
    }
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
      if (reply == null) {
        reply = send(interpreter, request, new Object[0]);
      }
      return reply.result;
    } catch (IOException error) {
      throw Errors.onDriver(error);
    }
  }

  /** The pickled reader or writer that the request has created. */
  synchronized byte[] attachment() {
    answer();
    return reply.attachments[0];
  }

  /** The tasks of that reader, which are planned once. */
  synchronized InputPartition[] tasks() {
    try {
      if (tasks == null) {
        Link.Reply planned = send(interpreter, Link.request("tasks"), new Object[] {attachment()});
        largeTable = planned.result.textValue();
        tasks = TaskReads.tasks(planned);
      }
      return tasks;
    } catch (IOException error) {
      throw Errors.onDriver(error);
    }
  }

  /** The name of the large keyed table that those tasks scan, or null. */
  synchronized String largeTable() {
    tasks();
    return largeTable;
  }

  /** Python raises the error, with its advice. */
  static RuntimeException refuse(String statement) {
    new Call("refuse", JSON.createObjectNode().put("statement", statement)).answer();
    return new UnsupportedOperationException(statement);
  }
}
