package jjq.spark;

import java.io.IOException;
import java.io.InterruptedIOException;
import java.io.UncheckedIOException;
import java.nio.channels.ClosedByInterruptException;
import java.util.Arrays;
import org.apache.spark.QueryContext;
import org.apache.spark.api.python.PythonException;
import org.apache.spark.sql.AnalysisException;
import org.apache.spark.unsafe.Platform;

/** Raises Python's errors in the classes that Spark uses for a Python data source, so that programs catch both alike. */
@SuppressWarnings({"rawtypes", "unchecked"})
final class Errors {
  private Errors() {}

  static RuntimeException onDriver(IOException error) {
    return raise(error, new SourceError(error.getMessage()));
  }

  /** Spark reports it as the cause of a StreamingQueryException. */
  static RuntimeException inStream(String operation, IOException error) {
    return raise(error, org.apache.spark.sql.errors.QueryExecutionErrors.pythonStreamingDataSourceRuntimeError(operation, error.getMessage()));
  }

  private static RuntimeException raise(IOException error, Throwable reported) {
    if (!isStop(error)) {
      Platform.throwException(reported); // Spark's exceptions are checked, but its interfaces declare none
    }
    return new UncheckedIOException(error);
  }

  static boolean isStop(IOException error) {
    return error instanceof ClosedByInterruptException || error instanceof InterruptedIOException;
  }

  static RuntimeException inTask(IOException error) {
    if (!(error instanceof Link.Refused)) {
      return new UncheckedIOException(error.getMessage(), error);
    }
    RuntimeException reported = pythonException(error.getMessage());
    // PySpark 4.0 and 4.1 raise their own PythonException only if a frame has this package.
    StackTraceElement[] frames = (StackTraceElement[]) Arrays.copyOf((Object[]) reported.getStackTrace(), reported.getStackTrace().length + 1);
    frames[frames.length - 1] = new StackTraceElement("org.apache.spark.sql.execution.python", "jjq", null, -1);
    reported.setStackTrace(frames);
    return reported;
  }

  private static RuntimeException pythonException(String message) {
    try {
      for (java.lang.reflect.Constructor each : PythonException.class.getConstructors()) {
        if (each.getParameterCount() == 2) {
          return (RuntimeException) each.newInstance(new Object[] {message, null});
        }
      }
      Class[] types = {String.class, scala.collection.immutable.Map.class, Throwable.class, QueryContext[].class, String.class};
      Object parameters = new scala.collection.immutable.Map.Map2("msg", "A task of jjq failed", "traceback", message);
      Object[] arguments = {"PYTHON_EXCEPTION", parameters, null, new QueryContext[0], ""};
      return (RuntimeException) PythonException.class.getConstructor(types).newInstance(arguments);
    } catch (ReflectiveOperationException error) {
      return new IllegalStateException(message);
    }
  }

  /** Spark's error for a Python source, but with jjq's message first. */
  private static final class SourceError extends AnalysisException {
    private static final long serialVersionUID = 1L;
    private final String text;

    SourceError(String text) {
      super("PYTHON_DATA_SOURCE_ERROR", (scala.collection.immutable.Map) new scala.collection.immutable.Map.Map3("action", "call", "type", "jjq", "msg", text));
      this.text = text;
    }

    @Override
    public String getMessage() {
      return text;
    }
  }
}
