package jjq.spark.host;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import org.apache.spark.sql.types.DataType;
import org.apache.spark.sql.types.StructType;

/**
 * One request to the driver's child, which host/driver.py answers. It is sent when its answer is
 * first needed.
 */
public final class Call {
  public static final ObjectMapper JSON = new ObjectMapper();
  public static final long IDLE_SECONDS = 60; // of a link, as for Spark's own workers

  public final Interpreter interpreter = Interpreter.ofSession();
  private final ObjectNode request;
  private Link.Reply reply;
  private Link.Reply plannedTasks;

  public Call(String operation, ObjectNode arguments) {
    request = Link.request(operation);
    request.setAll(arguments);
  }

  public static Link.Reply send(Interpreter interpreter, ObjectNode request, Object[] attachments)
      throws IOException {
    Link link = Host.link(interpreter, Host.DRIVER, Host.DRIVER);
    try {
      Link.Reply reply = link.call(request, attachments);
      while (reply.asksForJob) {
        reply = RewriteJob.run(interpreter, link, reply.attachments);
      }
      return reply;
    } finally {
      link.release(IDLE_SECONDS);
    }
  }

  public static StructType schema(JsonNode json) {
    return (StructType) DataType.fromJson(json.toString());
  }

  /** Python's errors arrive as Spark's AnalysisException. */
  public synchronized JsonNode answer() {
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
  public synchronized byte[] attachment() {
    answer();
    return reply.attachments[0];
  }

  /**
   * Plans that reader's tasks once. They are the attachments, and the result names a large keyed
   * table that they scan.
   */
  public synchronized Link.Reply plannedTasks() {
    try {
      if (plannedTasks == null) {
        plannedTasks = send(interpreter, Link.request("tasks"), new Object[] {attachment()});
      }
      return plannedTasks;
    } catch (IOException error) {
      throw Errors.onDriver(error);
    }
  }

  /** Python raises the error, with its advice. */
  public static RuntimeException refuse(String statement) {
    new Call("refuse", JSON.createObjectNode().put("statement", statement)).answer();
    return new UnsupportedOperationException(statement);
  }
}
