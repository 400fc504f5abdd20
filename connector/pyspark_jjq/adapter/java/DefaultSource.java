package jjq;

/** Spark tries the class NAME.DefaultSource before a Python source of that name. */
public final class DefaultSource extends jjq.spark.Format {}
