package jjq.spark.host;

import java.io.File;
import java.io.Serializable;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.UUID;
import org.apache.spark.SparkEnv;
import org.apache.spark.TaskContext;
import org.apache.spark.api.python.PythonFunction;
import org.apache.spark.api.python.PythonUtils;
import org.apache.spark.sql.classic.SparkSession;
import org.apache.spark.sql.connector.catalog.TableProvider;
import org.apache.spark.sql.execution.datasources.DataSourceManager;
import org.apache.spark.sql.execution.datasources.v2.python.PythonDataSourceV2;
import org.apache.spark.sql.execution.datasources.v2.python.UserDefinedPythonDataSource;
import org.apache.spark.sql.internal.SQLConf;

/**
 * The Python program, variables and modules with which a session runs the connector. Tasks get it
 * from the driver.
 */
public final class Interpreter implements Serializable {
  private static final long serialVersionUID = 1L;
  private static final String SETTING =
      "jjq.interpreter"; // an index of REGISTERED; a session's copies inherit it
  private static final String PLAIN_NAME = "jjq_python"; // see AdapterSource in source.py
  private static final String THREADS = "OMP_NUM_THREADS";
  private static final List<Interpreter> REGISTERED = new ArrayList<Interpreter>();
  private static int latest = -1; // the index of the one that was registered last

  private final String python;
  private final TreeMap<String, String> environment;
  private final ArrayList<String> includes;
  private final transient PythonFunction source;
  final String session; // whose artifacts the host gets

  private Interpreter(PythonFunction source) {
    this.source = source;
    python = source.pythonExec();
    environment = new TreeMap<String, String>(source.envVars());
    includes = new ArrayList<String>(source.pythonIncludes());
    session = null;
  }

  private Interpreter(Interpreter driver, String session) {
    this.session = session;
    source = driver.source;
    python = driver.python;
    environment = driver.environment;
    includes = driver.includes;
  }

  /**
   * registration.py calls this with the pickled AdapterSource. It starts the host without waiting
   * for it.
   */
  @SuppressWarnings("cast")
  public static synchronized void register(PythonFunction source) {
    Interpreter given = new Interpreter(source);
    int index = 0;
    while (index < REGISTERED.size()
        && !((Interpreter) REGISTERED.get(index)).key().equals(given.key())) {
      index++;
    }
    if (index == REGISTERED.size()) {
      REGISTERED.add(given);
    }
    REGISTERED.set(index, given); // the earlier source may belong to a stopped context
    latest = index;
    SparkSession.active().conf().set(SETTING, Integer.toString(index));
    Host.of(given.inSession(), true);
  }

  /**
   * Returns null if the source is Spark's to find, as on Spark Connect. A new session has the
   * latest interpreter.
   */
  @SuppressWarnings("cast")
  private static synchronized Interpreter registered() {
    String index = SQLConf.get().getConfString(SETTING, Integer.toString(latest));
    return index.matches("[0-9]+") ? (Interpreter) REGISTERED.get(Integer.parseInt(index)) : null;
  }

  public static Interpreter ofSession() {
    Host.checkRunning(SparkEnv.get());
    Interpreter given = registered();
    return (given != null
            ? given
            : new Interpreter(((PythonDataSourceV2) plainSource()).source().dataSourceCls()))
        .inSession();
  }

  /** The Python data source as Spark itself runs it. Spark has no public way to create one. */
  public static TableProvider plainSource() {
    DataSourceManager sources = SparkSession.active().sessionState().dataSourceManager();
    Interpreter given = registered();
    if (given != null
        && !(sources.dataSourceExists(PLAIN_NAME)
            && sources.lookupDataSource(PLAIN_NAME).dataSourceCls() == given.source)) {
      sources.registerDataSource(PLAIN_NAME, new UserDefinedPythonDataSource(given.source));
    }
    boolean isRenamed =
        given != null || (!sources.dataSourceExists("jjq") && sources.dataSourceExists(PLAIN_NAME));
    PythonDataSourceV2 plain = new PythonDataSourceV2();
    plain.setShortName(isRenamed ? PLAIN_NAME : "jjq");
    return plain;
  }

  /**
   * Adds the active session, which a task cannot find out. An executor has only the artifacts of
   * its job's session.
   */
  public Interpreter inSession() {
    return new Interpreter(this, SparkSession.active().sessionUUID());
  }

  private List<Object> key() {
    return Arrays.asList(new Object[] {python, environment, includes});
  }

  /** Sessions share a host if they have the same interpreter and files. */
  String digest(File[] artifacts) {
    String text =
        Call.JSON
            .createArrayNode()
            .addPOJO(key())
            .add(Artifacts.root().getPath())
            .add(Artifacts.digest(artifacts))
            .toString();
    return UUID.nameUUIDFromBytes(text.getBytes(StandardCharsets.UTF_8)).toString();
  }

  /**
   * OMP_NUM_THREADS as one of Spark's workers would have it here. On the driver, the default is all
   * cores.
   */
  @SuppressWarnings({"cast", "deprecation"}) // Spark itself sets the variable from cpus()
  String threads(SparkEnv context) {
    if (TaskContext.get() != null) {
      return context
          .conf()
          .get("spark.executorEnv." + THREADS, Integer.toString(TaskContext.get().cpus()));
    }
    String given =
        environment.containsKey(THREADS)
            ? (String) environment.get(THREADS)
            : System.getenv(THREADS);
    return given != null ? given : Integer.toString(Runtime.getRuntime().availableProcessors());
  }

  /** The command of a host. Its folder and search path are those of Spark's own workers. */
  ProcessBuilder command(File artifacts, String release) {
    File files = artifacts == null ? Artifacts.root() : artifacts;
    ProcessBuilder command =
        new ProcessBuilder(
            new String[] {
              python,
              "-m",
              "pyspark_jjq.host",
              release,
              org.apache.spark.package$.MODULE$.SPARK_VERSION(),
              PythonUtils.sparkPythonPath()
            });
    List<String> paths = new ArrayList<String>();
    for (Object name : includes) {
      paths.add(new File(files, name.toString()).getPath());
    }
    paths.add(files.getPath());
    paths.add(environment.get("PYTHONPATH"));
    paths.add(System.getenv("PYTHONPATH"));
    paths.removeAll(Arrays.asList(new String[] {null, ""}));
    Map<String, String> variables = command.environment();
    variables.putAll(environment);
    variables.put("PYTHONPATH", String.join(File.pathSeparator, paths));
    variables.put("PYTHONUNBUFFERED", "1");
    variables.put(
        "SPARK_LOCAL_DIRS",
        String.join(",", SparkEnv.get().blockManager().diskBlockManager().localDirsString()));
    variables.put(
        THREADS, "1"); // the host must start no threads, and each link sets its child's number
    return command.directory(artifacts).redirectErrorStream(true);
  }
}
