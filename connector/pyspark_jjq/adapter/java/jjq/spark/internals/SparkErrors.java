package jjq.spark.internals;

/** The errors for a Spark that the adapter cannot use. */
public final class SparkErrors {
  private SparkErrors() {}

  static IllegalStateException unsupported(Throwable cause) {
    return new IllegalStateException(
        "jjq's adapter does not work on this Spark; use format(\"jjq\"), and set"
            + " spark.jjq.formatAdapter to false",
        cause);
  }

  public static IllegalStateException contextStopped() {
    return new IllegalStateException(
        "the Spark context has stopped, which ends jjq's reads and writes; call query.stop()"
            + " before spark.stop(). A stream resumes from its checkpoint in a new session");
  }
}
