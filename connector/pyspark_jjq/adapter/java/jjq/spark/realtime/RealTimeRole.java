package jjq.spark.realtime;

// since Spark 4.2
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.io.Serializable;
import java.util.UUID;
import jjq.spark.host.Call;
import jjq.spark.host.Host;
import jjq.spark.host.Interpreter;
import jjq.spark.host.Link;

/**
 * A pickled real-time source or sink. Each of its tasks keeps a child for the query's next batch.
 */
final class RealTimeRole implements Serializable {
  static final long IDLE_SECONDS = 10;
  private static final long serialVersionUID = 1L;

  private final String id = UUID.randomUUID().toString();
  private final Interpreter interpreter;
  private final byte[] pickled;

  RealTimeRole(Call created) {
    interpreter = created.interpreter.inSession();
    pickled = created.attachment();
  }

  /**
   * Returns the link to a child that has begun the current task. It closes with the task, unless it
   * was released.
   */
  Link begin(JsonNode task) throws IOException {
    Link link = Host.link(interpreter, Host.TASK, id + "/" + task.get("index"));
    ObjectNode request = Link.request("begin");
    request.setAll((ObjectNode) task);
    link.call(request, new Object[] {pickled});
    return link;
  }
}
// end
