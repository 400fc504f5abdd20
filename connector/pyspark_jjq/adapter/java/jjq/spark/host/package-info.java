/** Starts the Python host, and sends requests to its children. */
package jjq.spark.host;
