/** Plans a scan: its columns, filters and tasks. A streaming query turns the scan into a stream. */
package jjq.spark.read;
