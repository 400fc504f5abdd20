package jjq.spark.task;

import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.channels.WritableByteChannel;
import java.util.ArrayList;
import java.util.List;
import jjq.spark.host.Link;
import org.apache.arrow.vector.ipc.ArrowStreamWriter;
import org.apache.spark.sql.catalyst.InternalRow;
import org.apache.spark.sql.execution.arrow.ArrowWriter;
import org.apache.spark.sql.types.StructType;

/**
 * Collects rows, and sends them to a child as an Arrow IPC stream, straight from Arrow's buffers.
 */
public final class ArrowRows {
  private final ArrowWriter columns;

  public ArrowRows(StructType schema) {
    columns = ArrowWriter.create(schema, "UTC", true, false);
  }

  public void add(InternalRow row) {
    columns.write(row);
  }

  public void send(Link link, String operation) throws IOException {
    link.call(Link.request(operation), new Object[] {encode()});
    columns.reset();
  }

  /** Returns the rows as an attachment, which is valid until they are reset or closed. */
  public Object encode() throws IOException {
    columns.finish();
    final List<ByteBuffer> pieces = new ArrayList<ByteBuffer>();
    new ArrowStreamWriter(
            columns.root(),
            null,
            new WritableByteChannel() {
              @Override
              public int write(ByteBuffer piece) {
                int length = piece.remaining();
                if (piece.isDirect()) {
                  pieces.add(piece.duplicate());
                  ((java.nio.Buffer) piece).position(piece.limit());
                } else { // a header, whose buffer Arrow reuses
                  pieces.add(ByteBuffer.wrap(ByteBuffer.allocate(length).put(piece).array()));
                }
                return length;
              }

              @Override
              public boolean isOpen() {
                return true;
              }

              @Override
              public void close() {}
            })
        .writeBatch();
    return pieces.toArray(new ByteBuffer[0]);
  }

  public void close() {
    columns.root().close();
  }
}
