package jjq.spark.merge;

import java.nio.ByteBuffer;
import java.util.Arrays;
import java.util.Iterator;
import org.apache.spark.sql.catalyst.expressions.UnsafeRow;
import org.apache.spark.unsafe.Platform;

/**
 * Packs Spark's binary rows into byte arrays, which are much faster to store and send than single
 * rows.
 */
final class RowBlocks {
  static final int LENGTH_BYTES = 8; // before each row; it keeps the rows aligned

  private RowBlocks() {}

  static final class Writer {
    private ByteBuffer block = ByteBuffer.allocate(4096);

    void add(UnsafeRow row) {
      int neededBytes = LENGTH_BYTES + row.getSizeInBytes();
      if (block.remaining() < neededBytes) {
        block = ByteBuffer.allocate(2 * size() + neededBytes).put(block.array(), 0, size());
      }
      block.putLong(row.getSizeInBytes());
      row.writeTo(block);
    }

    int size() {
      return block.position();
    }

    /** Returns the block, and starts the next. */
    byte[] take() {
      byte[] bytes = Arrays.copyOf(block.array(), size());
      ((java.nio.Buffer) block).clear();
      return bytes;
    }
  }

  /** The rows of some blocks. As usual in Spark, each call of `next` reuses one object. */
  static final class Reader implements Iterator<Object> {
    private final Iterator<?> blocks;
    private final UnsafeRow row;
    private ByteBuffer block = ByteBuffer.allocate(0);
    private int position;

    Reader(Iterator<?> blocks, int columnCount) {
      this.blocks = blocks;
      row = new UnsafeRow(columnCount);
    }

    @Override
    public boolean hasNext() {
      while (position == block.capacity() && blocks.hasNext()) {
        block = ByteBuffer.wrap((byte[]) blocks.next());
        position = 0;
      }
      return position < block.capacity();
    }

    @Override
    public Object next() {
      hasNext();
      int length = (int) block.getLong(position);
      row.pointTo(
          (Object) block.array(),
          (long) Platform.BYTE_ARRAY_OFFSET + position + LENGTH_BYTES,
          length);
      position += LENGTH_BYTES + length;
      return row;
    }
  }
}
