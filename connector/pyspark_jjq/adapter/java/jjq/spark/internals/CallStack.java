package jjq.spark.internals;

import org.apache.spark.sql.classic.Dataset;

/**
 * Finds out which of Spark's calls is running, where the connector API gives two of them the same
 * method.
 */
public final class CallStack {
  private CallStack() {}

  /**
   * Whether `saveAsTable` is loading its table, which Spark then replaces as for CREATE OR REPLACE.
   */
  public static boolean isSavingAsTable() {
    return isCalledBy(".DataFrameWriter", "saveAsTable");
  }

  /** Whether a stream's `toTable` is creating its table. */
  public static boolean isStartingStreamToTable() {
    return isCalledBy(".DataStreamWriter", "toTable");
  }

  public static boolean isShowingTablesExtended() {
    return isCalledBy(".ShowTablesExtendedExec", "run");
  }

  /**
   * Whether Spark is comparing a table's columns with those that a temporary view of it has seen.
   */
  public static boolean isCheckingTemporaryView() {
    return isCalledBy("ReferenceUtils$", "InTempView");
  }

  /** Whether the running query is a DataFrame's checkpoint, which has the plan of a collect. */
  public static boolean isCheckpointing() {
    for (StackTraceElement frame : Thread.currentThread().getStackTrace()) {
      if (frame.getClassName().equals(Dataset.class.getName())
          && frame.getMethodName().equals("checkpoint")) {
        return true;
      }
    }
    return false;
  }

  private static boolean isCalledBy(String classSuffix, String methodPart) {
    for (StackTraceElement frame : Thread.currentThread().getStackTrace()) {
      if (frame.getClassName().endsWith(classSuffix)
          && frame.getMethodName().contains(methodPart)) {
        return true;
      }
    }
    return false;
  }
}
