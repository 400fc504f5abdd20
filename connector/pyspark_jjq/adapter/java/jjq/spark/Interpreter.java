package jjq.spark;

import org.apache.spark.api.python.PythonFunction;

/**
 * What registration.py calls. An installed jar of another release has this class too, and then
 * serves the call.
 */
public final class Interpreter {
  private Interpreter() {}

  public static void register(PythonFunction source) {
    jjq.spark.host.Interpreter.register(source);
  }
}
