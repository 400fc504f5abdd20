package jjq.spark;

import org.apache.spark.sql.connector.read.ScanBuilder;
import org.apache.spark.sql.connector.write.LogicalWriteInfo;
import org.apache.spark.sql.connector.write.RowLevelOperation;
import org.apache.spark.sql.connector.write.RowLevelOperationBuilder;
import org.apache.spark.sql.connector.write.WriteBuilder;
import org.apache.spark.sql.util.CaseInsensitiveStringMap;

/** Spark's optimizer replaces this with a call of deleteWhere, unless it cannot express the condition as filters. */
final class DeleteWithoutKey implements RowLevelOperation, RowLevelOperationBuilder {
  @Override public RowLevelOperation build() { return this; }
  @Override public RowLevelOperation.Command command() { return RowLevelOperation.Command.DELETE; }
  @Override public ScanBuilder newScanBuilder(CaseInsensitiveStringMap options) { throw Call.refuse("delete"); }
  @Override public WriteBuilder newWriteBuilder(LogicalWriteInfo info) { throw Call.refuse("delete"); }
}
