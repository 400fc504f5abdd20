package jjq.spark;

import java.nio.charset.StandardCharsets;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.connector.read.InputPartition;
import org.apache.spark.sql.connector.read.PartitionReader;
import org.apache.spark.sql.connector.read.PartitionReaderFactory;
import org.apache.spark.sql.execution.datasources.v2.EmptyPartitionReader;
import org.apache.spark.sql.execution.datasources.v2.python.PythonInputPartition;

/** Ends a task that has nothing to read without a Python worker. Such a task only keeps the numbers of the others. */
final class EmptyTasks implements PartitionReaderFactory {
  private static final long serialVersionUID = 1L;
  private static final String MARKER = "jjq.empty"; // see scan.py
  private static final int MAX_BYTES = 128; // the pickle of a task with a slice is longer

  private final PartitionReaderFactory python;

  EmptyTasks(PartitionReaderFactory python) {
    this.python = python;
  }

  @Override
  public PartitionReader<InternalRow> createReader(InputPartition task) {
    byte[] pickled = ((PythonInputPartition) task).pickedPartition();
    if (pickled.length <= MAX_BYTES && new String(pickled, StandardCharsets.ISO_8859_1).contains(MARKER)) {
      return new EmptyPartitionReader<InternalRow>();
    }
    return python.createReader(task);
  }
}
