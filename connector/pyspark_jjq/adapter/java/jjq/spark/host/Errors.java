package jjq.spark.host;

import java.io.IOException;
import java.io.InterruptedIOException;
import java.io.UncheckedIOException;
import java.nio.channels.ClosedByInterruptException;
import jjq.spark.internals.PythonExceptions;
import org.apache.spark.sql.AnalysisException;
import org.apache.spark.unsafe.Platform;

/**
 * Raises Python's errors in the classes that Spark uses for a Python data source, so that programs
 * catch both alike.
 */
public final class Errors {
  private Errors() {}

  public static RuntimeException onDriver(IOException error) {
    return raise(error, new SourceError(error.getMessage()));
  }

  /** Spark reports it as the cause of a StreamingQueryException. */
  public static RuntimeException inStream(String operation, IOException error) {
    return raise(
        error,
        org.apache.spark.sql.errors.QueryExecutionErrors.pythonStreamingDataSourceRuntimeError(
            operation, error.getMessage()));
  }

  private static RuntimeException raise(IOException error, Throwable reported) {
    if (error instanceof RewriteJob.Failed) {
      Platform.throwException(error.getCause());
    }
    if (!isStop(error)) {
      Platform.throwException(
          reported); // Spark's exceptions are checked, but its interfaces declare none
    }
    return new UncheckedIOException(error);
  }

  public static boolean isStop(IOException error) {
    return error instanceof ClosedByInterruptException || error instanceof InterruptedIOException;
  }

  public static RuntimeException inTask(IOException error) {
    if (!(error instanceof Link.Refused)) {
      return new UncheckedIOException(error.getMessage(), error);
    }
    return PythonExceptions.create(error.getMessage());
  }

  /** Spark's error for a Python source, but with jjq's message first. */
  private static final class SourceError extends AnalysisException {
    private static final long serialVersionUID = 1L;
    private final String text;

    SourceError(String text) {
      super(
          "PYTHON_DATA_SOURCE_ERROR",
          (scala.collection.immutable.Map<String, String>)
              new scala.collection.immutable.Map.Map3<String, String>(
                  "action", "call", "type", "jjq", "msg", text));
      this.text = text;
    }

    @Override
    public String getMessage() {
      return text;
    }
  }
}
