package jjq.spark.host;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import org.apache.spark.api.java.JavaSparkContext;
import org.apache.spark.api.java.function.Function;
import org.apache.spark.sql.classic.SparkSession;

/**
 * The Spark job for which the driver's child asks during a large correction; see host/jobs.py. An
 * instance is the function of its tasks.
 */
public final class RewriteJob implements Function<Object, Object> {
  private static final long serialVersionUID = 1L;

  private final Interpreter interpreter;
  private final byte[] location;

  /** The job has failed or was cancelled, and the child has undone the request. */
  static final class Failed extends Link.Refused {
    private static final long serialVersionUID = 1L;

    Failed(Exception cause) {
      super(cause.toString());
      initCause(cause);
    }
  }

  private RewriteJob(Interpreter interpreter, byte[] location) {
    this.interpreter = interpreter;
    this.location = location;
  }

  /** Sends the job's results to the child, and returns the child's next reply. */
  static Link.Reply run(Interpreter interpreter, Link link, byte[][] attachments)
      throws IOException {
    List<Object> parts = new ArrayList<Object>();
    for (int i = 1; i < attachments.length; i++) {
      parts.add(attachments[i]);
    }
    Object[] results;
    try {
      results =
          JavaSparkContext.fromSparkContext(SparkSession.active().sparkContext())
              .parallelize(parts, parts.size())
              .map(new RewriteJob(interpreter.inSession(), attachments[0]))
              .collect()
              .toArray();
    } catch (Exception failure) { // Spark's exceptions are checked, but not declared
      try {
        link.call(Link.request("failed"));
      } catch (Link.Refused undone) {
        throw new Failed(failure);
      }
      link.close();
      throw new IOException(failure.toString(), failure);
    }
    return link.call(Link.request("results"), results);
  }

  /** The result is empty on an executor without jjq. The driver then runs the part itself. */
  @Override
  public Object call(Object part) {
    Link link;
    try {
      link = Host.link(interpreter, Host.TASK, Host.TASK);
    } catch (IOException noHost) {
      return new byte[0];
    }
    try {
      return link.call(Link.request("run"), new Object[] {location, part}).attachments[0];
    } catch (IOException error) {
      throw Errors.inTask(error);
    } finally {
      link.release(Call.IDLE_SECONDS);
    }
  }
}
