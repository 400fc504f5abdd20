/** Streaming reads in micro-batches. */
package jjq.spark.stream;
