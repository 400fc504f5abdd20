package jjq.spark;

// since Spark 4.2
import com.fasterxml.jackson.databind.JsonNode;
import java.io.BufferedReader;
import java.io.DataInputStream;
import java.io.DataOutputStream;
import java.io.File;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.Serializable;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import org.apache.spark.SparkFiles;
import org.apache.spark.TaskContext;
import org.apache.spark.api.python.PythonFunction;
import org.apache.spark.api.python.PythonUtils;
import org.apache.spark.sql.execution.datasources.v2.python.PythonDataSourceV2;

/**
 * The Python process that reads or writes for a real-time task; real_time/__main__.py describes its protocol. It is
 * kept for the query's next batch, because Python starts slowly.
 */
@SuppressWarnings("cast") // Janino has no generics
final class Child {
  private static final long IDLE_NS = TimeUnit.SECONDS.toNanos(10);
  private static final long CHECK_MS = 200;
  private static final String READY = "\0jjq\0";
  private static final Map<String, Child> IDLE = new ConcurrentHashMap<String, Child>();

  private final String key;
  private final Process process;
  private final DataInputStream replies;
  private final DataOutputStream requests;
  private final Thread logger;
  private volatile String lastLogged = "";
  private volatile TaskContext task = TaskContext.get(); // null while idle
  private volatile long idleSince;

  /** Returns a child that has begun the current task. It is killed with the task, unless it was released. */
  static Child begin(Program program, JsonNode arguments) throws IOException {
    String key = program.id + "/" + arguments.get("index");
    Child child = (Child) IDLE.remove(key);
    if (child == null || !child.process.isAlive()) {
      child = new Child(key, program.start());
      child.load(program.role);
    }
    child.task = TaskContext.get();
    child.ask('B', arguments.toString());
    return child;
  }

  private Child(String key, Process process) {
    this.key = key;
    this.process = process;
    replies = new DataInputStream(process.getInputStream());
    requests = new DataOutputStream(process.getOutputStream());
    logger = daemon("jjq-child-log", new Runnable() {
      @Override public void run() { copyLog(); }
    });
    daemon("jjq-child-watch", new Runnable() {
      @Override public void run() { watch(); }
    });
  }

  static Thread daemon(String name, Runnable work) {
    Thread thread = new Thread(work, name);
    thread.setDaemon(true);
    thread.start();
    return thread;
  }

  private void load(byte[] role) throws IOException {
    try {
      for (String printed = ""; !printed.endsWith(READY); ) {
        printed += (char) replies.readUnsignedByte();
      }
    } catch (IOException closed) {
      throw exited();
    }
    ask('L', role);
  }

  byte[] ask(char kind, String body) throws IOException {
    return ask(kind, body.getBytes(StandardCharsets.UTF_8));
  }

  /** Returns null if a source ends its batch early. Throws Python's error. */
  byte[] ask(char kind, byte[] body) throws IOException {
    byte status;
    byte[] reply;
    try {
      requests.writeByte(kind);
      requests.writeInt(body.length);
      requests.write(body);
      requests.flush();
      status = replies.readByte();
      reply = new byte[replies.readInt()];
      replies.readFully(reply);
    } catch (IOException closed) {
      throw exited();
    }
    if (status == '-') {
      throw new IOException(new String(reply, StandardCharsets.UTF_8));
    }
    return status == '.' ? null : reply;
  }

  private IOException exited() {
    task.killTaskIfInterrupted(); // a stopped query is not a crash
    try {
      process.waitFor(1, TimeUnit.SECONDS);
      logger.join(CHECK_MS);
    } catch (InterruptedException stopped) {
      Thread.currentThread().interrupt();
    }
    String code = process.isAlive() ? "" : " with code " + process.exitValue();
    return new IOException("the Python process of a real-time task exited" + code + lastLogged);
  }

  void release() {
    idleSince = System.nanoTime();
    task = null;
    if (IDLE.putIfAbsent(key, this) != null) {
      kill();
    }
  }

  void kill() {
    process.destroyForcibly();
  }

  void copyLog() {
    BufferedReader lines = new BufferedReader(new InputStreamReader(process.getErrorStream(), StandardCharsets.UTF_8));
    try {
      for (String line = lines.readLine(); line != null; line = lines.readLine()) {
        System.err.println(line);
        lastLogged = "; its last output was: " + line;
      }
    } catch (IOException killed) {
      return;
    }
  }

  /** A thread that waits for a pipe ignores interrupts, so only the end of the process frees a cancelled task. */
  void watch() {
    try {
      while (!process.waitFor(CHECK_MS, TimeUnit.MILLISECONDS)) {
        TaskContext owner = task;
        if (owner != null && (owner.isInterrupted() || owner.isCompleted()) && owner == task) {
          break;
        }
        if (owner == null && System.nanoTime() - idleSince > IDLE_NS && IDLE.remove(key, this)) {
          break;
        }
      }
    } catch (InterruptedException stopped) {
      Thread.currentThread().interrupt();
    }
    IDLE.remove(key, this);
    kill();
  }

  /** A pickled source or sink, with the interpreter and paths that Spark gives the tasks of format("jjq"). */
  static final class Program implements Serializable {
    private static final long serialVersionUID = 1L;

    final String id = UUID.randomUUID().toString();
    final byte[] role;
    private final String python;
    private final HashMap<String, String> environment;
    private final ArrayList<String> includes;

    Program(JsonNode answer) {
      role = Base64.getDecoder().decode(answer.get("role").asText());
      PythonFunction function = ((PythonDataSourceV2) Call.newSource()).source().dataSourceCls();
      python = function.pythonExec();
      environment = new HashMap<String, String>(function.envVars());
      includes = new ArrayList<String>(function.pythonIncludes());
    }

    Process start() throws IOException {
      List<String> paths = new ArrayList<String>();
      for (Object name : includes) {
        paths.add(new File(SparkFiles.getRootDirectory(), name.toString()).getPath());
      }
      paths.add(SparkFiles.getRootDirectory());
      paths.add(PythonUtils.sparkPythonPath());
      paths.add(environment.get("PYTHONPATH"));
      paths.add(System.getenv("PYTHONPATH"));
      paths.removeAll(Arrays.asList(new String[] {null, ""}));
      ProcessBuilder builder = new ProcessBuilder(new String[] {python, "-m", "pyspark_jjq.real_time"});
      builder.environment().putAll(environment);
      builder.environment().put("PYTHONPATH", String.join(File.pathSeparator, paths));
      return builder.start();
    }
  }
}
// end
