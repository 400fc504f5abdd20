/**
 * Spark's internals: its plans, and every use of reflection or of the call stack. See
 * docs/internals/spark-internals.md.
 */
package jjq.spark.internals;
