package jjq;

import jjq.spark.format.Format;

/** Spark tries the class NAME.DefaultSource before a Python source of that name. */
public final class DefaultSource extends Format {}
