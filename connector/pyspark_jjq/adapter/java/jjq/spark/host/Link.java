package jjq.spark.host;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.EOFException;
import java.io.File;
import java.io.IOException;
import java.net.UnixDomainSocketAddress;
import java.nio.ByteBuffer;
import java.nio.channels.ClosedByInterruptException;
import java.nio.channels.SocketChannel;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.TimeUnit;
import org.apache.spark.TaskContext;

/**
 * A connection to a child of the host, for one request at a time; host/link.py describes the
 * messages.
 */
public final class Link {
  private static final int PIECE_BYTES =
      256 << 10; // Java copies heap bytes through a buffer of this size for each thread
  private static final int SOCKET_BYTES = 4 << 20; // the kernel may allow less
  private static final long STOP_SECONDS = 3;

  private final Host host;
  private final SocketChannel channel;
  private final String pool;
  private final Object calling = new Object();
  private Thread owner = Thread.currentThread(); // null while idle
  private volatile TaskContext task = TaskContext.get();
  private long idleUntil;
  private boolean isStopping; // idle, but its child has not left a read yet
  private String threads;

  /** The child's error. The link can take further requests. */
  public static class Refused extends IOException {
    private static final long serialVersionUID = 1L;

    Refused(String message) {
      super(message);
    }
  }

  public static final class Reply {
    public JsonNode result;
    public byte[][] attachments;
    boolean asksForJob; // the real reply follows the job's results
  }

  Link(Host host, File socket, String pool) throws IOException {
    this.host = host;
    this.pool = pool;
    channel = connect(socket);
    try {
      channel.setOption(java.net.StandardSocketOptions.SO_SNDBUF, Integer.valueOf(SOCKET_BYTES));
    } catch (IOException tooLarge) {
      return;
    }
  }

  static SocketChannel connect(File socket) throws IOException {
    return SocketChannel.open(
        (java.net.SocketAddress) UnixDomainSocketAddress.of(socket.getPath()));
  }

  void setThreads(String wanted) throws IOException {
    if (!wanted.equals(threads)) {
      call(request("threads").put("threads", wanted));
      threads = wanted;
    }
  }

  public static ObjectNode request(String operation) {
    return Call.JSON.createObjectNode().put("operation", operation);
  }

  public Reply call(ObjectNode request) throws IOException {
    return call(request, new Object[0]);
  }

  /**
   * An attachment is a byte[], or a ByteBuffer[] of its pieces. Any error but Refused closes the
   * link.
   */
  public Reply call(ObjectNode request, Object[] attachments) throws IOException {
    Reply reply = null;
    try {
      synchronized (calling) {
        send(Call.JSON.writeValueAsBytes(request), attachments);
        reply = receive();
      }
    } catch (ClosedByInterruptException stopped) { // Spark recognises this as the stop of a query
      host.closeIdleDriverLinks();
      throw stopped;
    } catch (IOException closed) {
      if (task != null) {
        task.killTaskIfInterrupted(); // a cancelled task is not a crash
      }
      Host.checkRunning(host.context);
      throw new IOException(
          "jjq's Python process exited during the request '"
              + request.get("operation").asText()
              + "'; check the log above and the machine's memory",
          closed);
    } finally {
      if (reply == null) {
        close();
      }
    }
    if (reply.result.has("error")) {
      throw new Refused(reply.result.get("error").asText());
    }
    reply.asksForJob = reply.result.has("job");
    reply.result = reply.result.get("result");
    return reply;
  }

  private void send(byte[] json, Object[] attachments) throws IOException {
    ByteBuffer head = ByteBuffer.allocate(8 + 4 * attachments.length + json.length);
    head.putInt(1 + attachments.length).putInt(json.length);
    List<ByteBuffer> pieces = new ArrayList<ByteBuffer>();
    for (Object each : attachments) {
      long length = 0;
      for (ByteBuffer piece :
          each instanceof byte[]
              ? new ByteBuffer[] {ByteBuffer.wrap((byte[]) each)}
              : (ByteBuffer[]) each) {
        length += piece.remaining();
        pieces.add(piece);
      }
      head.putInt(Math.toIntExact(length));
    }
    pieces.add(0, ByteBuffer.wrap(head.put(json).array()));
    for (Object each : pieces) {
      transfer((ByteBuffer) each, true);
    }
  }

  private Reply receive() throws IOException {
    int count = ByteBuffer.wrap(read(4)).getInt();
    ByteBuffer lengths = ByteBuffer.wrap(read(4 * count));
    Reply reply = new Reply();
    reply.result = Call.JSON.readTree(read(lengths.getInt()));
    reply.attachments = new byte[count - 1][];
    for (int i = 0; i < count - 1; i++) {
      reply.attachments[i] = read(lengths.getInt());
    }
    return reply;
  }

  private byte[] read(int length) throws IOException {
    byte[] bytes = new byte[length];
    transfer(ByteBuffer.wrap(bytes), false);
    return bytes;
  }

  private void transfer(ByteBuffer bytes, boolean sends) throws IOException {
    for (int end = bytes.limit(); bytes.position() < end; ) {
      ((java.nio.Buffer) bytes)
          .limit(
              bytes.isDirect()
                  ? end
                  : (int) Math.min((long) end, (long) bytes.position() + PIECE_BYTES));
      if ((sends ? channel.write(bytes) : channel.read(bytes)) < 0) {
        throw new EOFException();
      }
    }
  }

  /** Keeps the link and its child for the next user of its pool. */
  public void release(long seconds) {
    synchronized (host) {
      owner = null;
      task = null;
      isStopping = false;
      idleUntil = System.nanoTime() + TimeUnit.SECONDS.toNanos(seconds);
      host.released(this);
    }
  }

  /**
   * Ends a read early, without waiting. The child is reading ahead, and is kept only if it finishes
   * that batch soon.
   */
  public void stopRead() {
    if (task != null && task.isInterrupted()) {
      close();
      return;
    }
    synchronized (host) {
      release(STOP_SECONDS);
      isStopping = true;
    }
    Host.daemon(
        "jjq-stop-read",
        new Runnable() {
          @Override
          public void run() {
            awaitStop();
          }
        });
  }

  void awaitStop() {
    try {
      call(request("stop"));
      release(Call.IDLE_SECONDS);
    } catch (Exception ended) {
      close();
    }
  }

  /** Claims an idle link of this pool whose child is alive. The caller holds the host's lock. */
  boolean take(String wanted) {
    if (owner != null || isStopping || pool == null || !pool.equals(wanted) || !channel.isOpen()) {
      return false;
    }
    try {
      channel.configureBlocking(false);
      if (channel.read(ByteBuffer.allocate(1)) != 0) {
        throw new EOFException();
      }
      channel.configureBlocking(true);
    } catch (IOException dead) {
      close();
      return false;
    }
    owner = Thread.currentThread();
    task = TaskContext.get();
    return true;
  }

  /**
   * Returns whether the link is closed. Spark need not interrupt a cancelled task, and stops a
   * query's sources only if it has created all of them. The caller holds the host's lock.
   */
  boolean closeIfAbandoned() {
    if (owner == null
        ? System.nanoTime() - idleUntil > 0
        : !owner.isAlive() || (task != null && (task.isInterrupted() || task.isCompleted()))) {
      close();
    }
    return !channel.isOpen();
  }

  public void close() {
    try {
      channel.close();
    } catch (IOException alreadyBroken) {
      return;
    }
  }
}
