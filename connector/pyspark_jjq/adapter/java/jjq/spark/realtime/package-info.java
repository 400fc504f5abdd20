/** The source and sink of real-time mode. */
package jjq.spark.realtime;
