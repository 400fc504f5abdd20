/** The tables of format("jjq"). */
package jjq.spark.format;
