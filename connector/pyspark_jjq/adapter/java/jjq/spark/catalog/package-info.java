/** The catalog's tables, views and procedures. */
package jjq.spark.catalog;
