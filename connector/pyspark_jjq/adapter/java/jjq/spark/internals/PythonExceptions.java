package jjq.spark.internals;

import java.lang.reflect.Constructor;
import java.util.Arrays;
import org.apache.spark.QueryContext;
import org.apache.spark.api.python.PythonException;

/** Creates Spark's error for a failed Python task, whose constructor differs between versions. */
public final class PythonExceptions {
  private PythonExceptions() {}

  /** Returns an error that PySpark raises as its own PythonException. */
  public static RuntimeException create(String message) {
    RuntimeException reported = construct(message);
    // PySpark 4.0 and 4.1 raise their own PythonException only if a frame has this package.
    StackTraceElement[] frames =
        (StackTraceElement[])
            Arrays.copyOf((Object[]) reported.getStackTrace(), reported.getStackTrace().length + 1);
    frames[frames.length - 1] =
        new StackTraceElement("org.apache.spark.sql.execution.python", "jjq", null, -1);
    reported.setStackTrace(frames);
    return reported;
  }

  private static RuntimeException construct(String message) {
    try {
      for (Constructor<?> constructor : PythonException.class.getConstructors()) {
        if (constructor.getParameterCount() == 2) {
          return (RuntimeException) constructor.newInstance(new Object[] {message, null});
        }
      }
      Class<?>[] types = {
        String.class,
        scala.collection.immutable.Map.class,
        Throwable.class,
        QueryContext[].class,
        String.class
      };
      Object parameters =
          new scala.collection.immutable.Map.Map2<String, String>(
              "msg", "A task of jjq failed", "traceback", message);
      Object[] arguments = {"PYTHON_EXCEPTION", parameters, null, new QueryContext[0], ""};
      return (RuntimeException) PythonException.class.getConstructor(types).newInstance(arguments);
    } catch (ReflectiveOperationException error) {
      return new IllegalStateException(message);
    }
  }
}
