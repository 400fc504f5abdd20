/** The tasks on executors, which move Arrow batches between Spark and Python. */
package jjq.spark.task;
