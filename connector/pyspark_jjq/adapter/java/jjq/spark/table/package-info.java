/** What the reads and writes of a table share. */
package jjq.spark.table;
