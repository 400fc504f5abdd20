package jjq.spark.host;

import java.io.BufferedReader;
import java.io.File;
import java.io.IOException;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.io.InterruptedIOException;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import jjq.spark.internals.SparkErrors;
import org.apache.commons.io.FileUtils;
import org.apache.spark.SparkEnv;
import org.apache.spark.TaskContext;
import org.slf4j.LoggerFactory;

/**
 * The Python process that forks this JVM's children, and the links to them; see host/processes.py.
 *
 * <p>Closing a link is the only way to end a call or a child. A thread does that for cancelled
 * tasks, ended queries and idle links. If the process dies, its children go on, and the next new
 * link starts another host.
 *
 * <p>An executor loads this class again for each session of Spark Connect. The copy that starts a
 * host therefore publishes its folder in a system property, which is empty until the host is ready.
 * The other copies only connect to it.
 */
public final class Host {
  public static final String DRIVER = "driver";
  public static final String TASK = "task";

  private static final String LOG = "log";
  private static final String RELEASE = "@RELEASE@"; // jar.py fills it in
  private static final String READY = "jjq host listens in ";
  private static final long CHECK_MS = 200;
  private static final long IDLE_NS = TimeUnit.MINUTES.toNanos(30); // without any link
  private static final long SESSION_IDLE_NS =
      TimeUnit.MINUTES.toNanos(1); // for a session's artifacts or class loader
  private static final Map<Object, Host> RUNNING = new HashMap<Object, Host>();
  private static final String STARTING =
      "jjq.spark.Host"; // a literal is the same object in every class loader

  final SparkEnv context = SparkEnv.get();
  private final String key; // also the name of the system property
  private final List<Link> links = new ArrayList<Link>(); // the most recently released is last
  private Process process; // null if another class loader has started the host
  private File artifacts; // the copy in which the process runs, if its session has any
  private File folder; // of the sockets; null until the host is ready
  private String failure; // why it never became ready
  private boolean hasWarned;
  private boolean isStopped;
  private volatile long usedAt = System.nanoTime();

  /** Returns the host at once. One that could not start is replaced only with `retry`. */
  @SuppressWarnings("cast")
  static Host of(Interpreter interpreter, boolean retry) {
    checkRunning(SparkEnv.get());
    File[] files = Artifacts.of(interpreter.session);
    String key = "jjq.host." + interpreter.digest(files);
    synchronized (STARTING) {
      Host host = (Host) RUNNING.get(key);
      if (host == null || host.isOver(retry)) {
        if (host != null) {
          host.stop();
        }
        host = new Host(key);
        host.start(interpreter, files);
        RUNNING.put(key, host);
      }
      host.usedAt = System.nanoTime();
      return host;
    }
  }

  /**
   * Returns a link for the current thread and task. It reuses an idle one of the same `pool`,
   * unless that is null.
   */
  public static Link link(Interpreter interpreter, String role, String pool) throws IOException {
    Host host = of(interpreter, true);
    try {
      return host.open(interpreter, role, pool);
    } catch (java.net.SocketException justDied) {
      host.withdraw();
      host.stop();
      return of(interpreter, true).open(interpreter, role, pool);
    }
  }

  /** Waits for the session's host, and warns once if it cannot start. */
  public static boolean isAvailable() {
    Host host = of(Interpreter.ofSession(), false);
    try {
      return host.awaitStart();
    } catch (IOException stopped) {
      throw new java.io.UncheckedIOException(stopped);
    }
  }

  static void checkRunning(SparkEnv context) {
    if (context == null || context.isStopped()) {
      throw SparkErrors.contextStopped();
    }
  }

  private Host(String key) {
    this.key = key;
  }

  public static void daemon(String name, Runnable work) {
    Thread thread = new Thread(null, work, name, 0L, false);
    thread.setDaemon(true);
    thread.start();
  }

  synchronized void start(
      Interpreter interpreter,
      File[] files) { // not private, because Janino would then lock the class
    if (System.getProperty(key) == null) {
      try {
        if (files.length > 0) {
          artifacts = new File(Artifacts.root(), "jjq-artifacts-" + java.util.UUID.randomUUID());
          Artifacts.copy(files, artifacts);
        }
        process = interpreter.command(artifacts, RELEASE).start();
      } catch (IOException error) {
        failure = error.getMessage();
        FileUtils.deleteQuietly(artifacts);
        return;
      }
      System.setProperty(key, "");
      daemon(
          "jjq-host-log",
          new Runnable() {
            @Override
            public void run() {
              copyLog();
            }
          });
    }
    daemon(
        "jjq-host-watch",
        new Runnable() {
          @Override
          public void run() {
            watch();
          }
        });
  }

  synchronized boolean isOver(boolean retry) {
    return failure != null ? retry : isStopped || (folder != null && !isAlive());
  }

  private boolean isAlive() {
    return process == null
        ? folder == null || folder.exists()
        : process.isAlive() && (artifacts == null || artifacts.exists());
  }

  synchronized boolean awaitStart() throws IOException {
    try {
      while (folder == null && failure == null) {
        String published = process == null ? System.getProperty(key) : "";
        if (published == null) {
          failure = "see the earlier error of another task";
        } else if (published.isEmpty()) {
          wait(CHECK_MS);
        } else {
          folder = new File(published);
        }
        if (TaskContext.get() != null) {
          TaskContext.get().killTaskIfInterrupted();
        }
      }
    } catch (InterruptedException stopped) {
      throw new InterruptedIOException(); // Spark recognises this as the stop of a query
    }
    if (failure != null && !hasWarned) {
      hasWarned = true;
      LoggerFactory.getLogger("jjq.spark")
          .warn(
              "jjq's Python host cannot start, so format(\"jjq\") runs without its"
                  + " adapter, and has no update mode or pruning: "
                  + failure);
    }
    return failure == null;
  }

  private Link open(Interpreter interpreter, String role, String pool) throws IOException {
    if (!awaitStart()) {
      throw new IOException(
          "jjq's Python host cannot start: "
              + failure
              + "; point PYSPARK_PYTHON at a Python with jjq "
              + RELEASE
              + ", or use format(\"jjq\") and set spark.jjq.formatAdapter to false");
    }
    Link link = takeIdle(pool);
    if (link == null) {
      link = new Link(this, new File(folder, role), pool);
      synchronized (this) {
        links.add(link);
      }
    }
    link.setThreads(interpreter.threads(context));
    return link;
  }

  @SuppressWarnings("cast")
  synchronized Link takeIdle(String pool) {
    for (int i = links.size() - 1; i >= 0; i--) {
      if (((Link) links.get(i)).take(pool)) {
        return (Link) links.get(i);
      }
    }
    return null;
  }

  /** The least recently used links then stay idle, so their children end. */
  synchronized void released(Link link) {
    links.remove(link);
    links.add(link);
  }

  /**
   * The driver's child exits if that leaves it no link, which ends a call that nobody waits for.
   */
  synchronized void closeIdleDriverLinks() {
    for (Link link = takeIdle(DRIVER); link != null; link = takeIdle(DRIVER)) {
      link.close();
    }
  }

  /** Returns when the host and all its children have exited. */
  void copyLog() {
    String last;
    try {
      last = copyLines(process.getInputStream(), true);
      if (last.startsWith(READY)) {
        File sockets = new File(last.substring(READY.length()));
        InputStream log =
            java.nio.channels.Channels.newInputStream(
                (java.nio.channels.ReadableByteChannel) Link.connect(new File(sockets, LOG)));
        started(sockets, null);
        copyLines(log, false);
        log.close();
      }
    } catch (IOException killed) {
      last = killed.toString();
    }
    started(null, last);
    FileUtils.deleteQuietly(artifacts);
  }

  /** Returns the last line. */
  private static String copyLines(InputStream output, boolean untilReady) throws IOException {
    BufferedReader lines =
        new BufferedReader(new InputStreamReader(output, StandardCharsets.UTF_8));
    String last = "it exited without a message";
    for (String line = lines.readLine(); line != null; line = lines.readLine()) {
      if (untilReady && line.startsWith(READY)) {
        return line;
      }
      if (!line.isEmpty()) {
        System.err.println(line);
        last = line;
      }
    }
    return last;
  }

  /** Only the first call counts. */
  synchronized void started(File sockets, String reason) {
    if (folder != null) {
      return;
    }
    folder = sockets;
    usedAt = System.nanoTime();
    failure = reason;
    if (sockets == null || isStopped) {
      System.clearProperty(key);
    } else {
      System.setProperty(key, sockets.getPath());
    }
    notifyAll();
  }

  void watch() {
    try {
      while (check()) {
        Thread.sleep(CHECK_MS);
      }
    } catch (InterruptedException exiting) {
      stop();
    }
    synchronized (STARTING) {
      if (isOver(false)) {
        RUNNING.remove(key, this);
      }
    }
  }

  /** Returns whether anything is left to watch. */
  @SuppressWarnings("cast")
  synchronized boolean check() {
    boolean hasContext = !context.isStopped();
    for (int i = links.size() - 1; i >= 0; i--) {
      usedAt = System.nanoTime();
      if (!hasContext) {
        ((Link) links.get(i)).close();
      }
      if (((Link) links.get(i)).closeIfAbandoned()) {
        links.remove(i);
      }
    }
    long idleNs =
        folder != null && (process == null || artifacts != null) ? SESSION_IDLE_NS : IDLE_NS;
    if (!isStopped && (!hasContext || !isAlive() || System.nanoTime() - usedAt > idleNs)) {
      stop();
    }
    return !(isStopped && links.isEmpty());
  }

  synchronized void withdraw() {
    if (folder != null) {
      System.getProperties().remove(key, folder.getPath());
    }
  }

  synchronized void stop() {
    isStopped = true;
    if (process == null) {
      return;
    }
    withdraw();
    try {
      process.getOutputStream().close();
    } catch (IOException alreadyClosed) {
      process.destroy();
    }
    if (folder != null) { // a killed host leaves it behind
      new File(folder, DRIVER).delete();
      new File(folder, TASK).delete();
      new File(folder, LOG).delete();
      folder.delete();
    }
  }
}
