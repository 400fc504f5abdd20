/** The optimiser rule that limits a MERGE's target to the keys of its source. */
package jjq.spark.merge;
