/** Appends, overwrites, and the writes of DELETE, UPDATE and MERGE. */
package jjq.spark.write;
