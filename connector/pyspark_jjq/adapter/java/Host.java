package jjq.spark;

import java.io.BufferedReader;
import java.io.File;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.InterruptedIOException;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import org.apache.spark.TaskContext;
import org.slf4j.LoggerFactory;

/**
 * The Python process that forks this JVM's children, and the links to them; see host/processes.py.
 *
 * <p>Closing a link is the only way to end a call or a child. A thread does that for cancelled tasks, ended queries and
 * idle links. If the process dies, its children go on, and the next new link starts another host.
 *
 * <p>An executor loads this class again for each session of Spark Connect. The copy that starts a host therefore publishes
 * its folder in a system property, which is empty until the host is ready. The other copies only connect to it.
 */
@SuppressWarnings("cast") // Janino has no generics
final class Host {
  static final String DRIVER = "driver";
  static final String TASK = "task";

  private static final String LINK_VERSION = "1"; // see adapter/__init__.py
  private static final String READY = "jjq host listens in ";
  private static final long CHECK_MS = 200;
  private static final long IDLE_NS = TimeUnit.MINUTES.toNanos(30); // without any link
  private static final Map<Object, Host> RUNNING = new HashMap<Object, Host>();
  private static final String STARTING = "jjq.spark.Host"; // a literal is the same object in every class loader

  private final String key; // also the name of the system property
  private final File files;
  private final List<Link> links = new ArrayList<Link>(); // the most recently released is last
  private Process process; // null if another class loader has started the host
  private File folder; // of the sockets; null until the host is ready
  private String failure; // why it never became ready
  private boolean hasWarned;
  private boolean isStopped;
  private long usedAt = System.nanoTime();

  /** Returns the host at once. One that could not start is replaced only with `retry`. */
  static Host of(Interpreter interpreter, boolean retry) {
    File files = Interpreter.files();
    String key = "jjq.host." + interpreter.digest(files);
    synchronized (STARTING) {
      Host host = (Host) RUNNING.get(key);
      if (host == null || host.isOver(retry)) {
        if (host != null) {
          host.stop();
        }
        host = new Host(key, files);
        host.start(interpreter.command(files, LINK_VERSION));
        RUNNING.put(key, host);
      }
      return host;
    }
  }

  /** Returns a link for the current thread and task. It reuses an idle one of the same `pool`, unless that is null. */
  static Link link(Interpreter interpreter, String role, String pool) throws IOException {
    Host host = of(interpreter, true);
    try {
      return host.open(role, pool);
    } catch (java.net.SocketException justDied) {
      host.withdraw();
      host.stop();
      return of(interpreter, true).open(role, pool);
    }
  }

  /** Waits for the session's host, and warns once if it cannot start. */
  static boolean isAvailable() {
    Host host = of(Interpreter.ofSession(), false);
    try {
      return host.awaitStart();
    } catch (IOException stopped) {
      throw new java.io.UncheckedIOException(stopped);
    }
  }

  private Host(String key, File files) {
    this.key = key;
    this.files = files;
  }

  static void daemon(String name, Runnable work) {
    Thread thread = new Thread(null, work, name, 0L, false);
    thread.setDaemon(true);
    thread.start();
  }

  synchronized void start(ProcessBuilder command) { // not private, because Janino would then lock the class
    if (System.getProperty(key) == null) {
      try {
        process = command.start();
      } catch (IOException error) {
        failure = error.getMessage();
        return;
      }
      System.setProperty(key, "");
      daemon("jjq-host-log", new Runnable() {
        @Override public void run() { copyLog(); }
      });
    }
    daemon("jjq-host-watch", new Runnable() {
      @Override public void run() { watch(); }
    });
  }

  synchronized boolean isOver(boolean retry) {
    return failure != null ? retry : isStopped || (folder != null && !isAlive());
  }

  private boolean isAlive() {
    return process == null ? folder == null || folder.exists() : process.isAlive();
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
      LoggerFactory.getLogger("jjq.spark").warn("jjq's Python host cannot start, so format(\"jjq\") runs without its"
          + " adapter, and has no update mode or pruning: " + failure);
    }
    return failure == null;
  }

  private Link open(String role, String pool) throws IOException {
    if (!awaitStart()) {
      throw new IOException("jjq's Python host cannot start: " + failure + "; point PYSPARK_PYTHON at a Python with this"
          + " version of jjq, or use format(\"jjq\") and set spark.jjq.formatAdapter to false");
    }
    Link link = takeIdle(pool);
    if (link == null) {
      link = new Link(this, new File(folder, role), pool);
      synchronized (this) {
        links.add(link);
      }
    }
    return link;
  }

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

  /** The driver's child exits if that leaves it no link, which ends a call that nobody waits for. */
  synchronized void closeIdleDriverLinks() {
    for (Link link = takeIdle(DRIVER); link != null; link = takeIdle(DRIVER)) {
      link.close();
    }
  }

  void copyLog() {
    BufferedReader lines = new BufferedReader(new InputStreamReader(process.getInputStream(), StandardCharsets.UTF_8));
    String last = "it exited without a message";
    try {
      for (String line = lines.readLine(); line != null; line = lines.readLine()) {
        if (!line.isEmpty() && !(line.startsWith(READY) && started(new File(line.substring(READY.length())), null))) {
          System.err.println(line);
          last = line;
        }
      }
    } catch (IOException killed) {
      last = killed.toString();
    }
    started(null, last);
  }

  /** Only the first call counts, because the children later print to the same pipe. */
  synchronized boolean started(File sockets, String reason) {
    if (folder != null) {
      return false;
    }
    folder = sockets;
    failure = reason;
    if (sockets == null || isStopped) {
      System.clearProperty(key);
    } else {
      System.setProperty(key, sockets.getPath());
    }
    notifyAll();
    return true;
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

  /** Returns whether anything is left to watch. Spark removes the files when its context stops. */
  synchronized boolean check() {
    boolean hasContext = files.exists();
    for (int i = links.size() - 1; i >= 0; i--) {
      usedAt = System.nanoTime();
      if (!hasContext) {
        ((Link) links.get(i)).close();
      }
      if (((Link) links.get(i)).closeIfAbandoned()) {
        links.remove(i);
      }
    }
    if (!isStopped && (!hasContext || !isAlive() || System.nanoTime() - usedAt > IDLE_NS)) {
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
      folder.delete();
    }
  }
}
