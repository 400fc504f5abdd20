"""`register` and `register_catalog`.

Spark imports this module on every data source lookup, so its other imports are lazy.
"""

import contextlib
import logging
import os
import re
import shutil
import sys
import threading
from collections.abc import Iterator
from typing import Any, Unpack

lazy from py4j.java_gateway import is_instance_of
lazy from pyspark import SparkContext
lazy from pyspark.errors import AnalysisException
lazy from pyspark.sql import SparkSession
lazy from pyspark.sql.udf import _wrap_function

from jjq.base.imports import hide_lazy_imports
from pyspark_jjq.minimum_spark import require_spark_4
lazy from jjq import InvalidArgument
lazy from pyspark_jjq import versions
lazy from pyspark_jjq.adapter.jar import cached_jar, installed_jar, is_outdated, release_of
lazy from pyspark_jjq.adapter.options import CatalogOptions
lazy from pyspark_jjq.adapter.release import check_jar_release
lazy from pyspark_jjq.merge_evolution import wrap_merge_writer
lazy from pyspark_jjq.options.keywords import CatalogKeywords
lazy from pyspark_jjq.options.parse import to_local_path, with_named_address
lazy from pyspark_jjq.source import AdapterSource, DefaultSource
lazy from pyspark_jjq.stream_partitioning import wrap_stream_writer

__dir__ = hide_lazy_imports(globals())

log = logging.getLogger("jjq.spark")

CATALOG_CLASS = "jjq.spark.Catalog"
_ADAPTER_SETTING = "spark.jjq.formatAdapter"
# Spark copies the settings that begin with "spark" into each job, and so into its event log. Options that can hold
# credentials have another prefix, whose word "secret" makes Spark redact them everywhere else.
_SECRET_PREFIX = "jjq.secret"  # noqa: S105 - a name
_SECRET_OPTIONS = ("token", "url", "data")
_INTERPRETER_SETTING = "jjq.interpreter"  # see host/Interpreter.java
_CREDENTIAL_VARIABLES = ("JJQ_TOKEN", "JJQ_TLS_CA", "JJQ_CLIENT_CERT", "JJQ_CLIENT_KEY")  # of BROKER_OPTIONS
_COLUMNAR_UDF_SETTING = "spark.sql.execution.arrow.pythonUDF.columnarInput.enabled"
_MUTABLE_LOADER = "org.apache.spark.util.MutableURLClassLoader"

_interpreter_lock = threading.RLock()  # each foreachBatch has a thread of its own


def register(spark: SparkSession) -> None:
    """Run `format("jjq")` through jjq's adapter, which adds update mode, pruned reads and limits on every Spark.

    It starts the adapter's Python process, without waiting for it. The first call on a machine compiles the adapter. If
    either fails, a warning is logged, and the format runs without the adapter.
    A Spark Connect server must already have the adapter. Raises InvalidArgument for the jar of another release.

    It wraps PySpark's stream writer, so that a `format("jjq")` stream's `partitionBy` reaches its table.

    The source also runs with `PYSPARK_PYTHON` from then on. Otherwise, Spark searches for it once, with
    `PYSPARK_DRIVER_PYTHON`, and runs that program on executors too. `register_catalog` does all this, but on Spark
    Connect it only wraps the writers.
    """
    require_spark_4()
    _wrap_stream_writer(spark)
    if is_remote(spark):
        _register_source(spark)
        return
    if (spark.conf.get(_ADAPTER_SETTING, None) or "").strip().lower() == "false":
        _register_locally(spark)
        return
    _check_installed_jar(spark)
    try:
        _start_adapter(spark)
    except Exception as error:  # noqa: BLE001 - a vendor's Spark can refuse in any way
        reason = " ".join(str(error).partition("\n\tat ")[0].split())  # without Java's stack trace
        log.warning('format("jjq") runs without its adapter, so it has no update mode or pruning: %s', reason)
        _register_locally(spark)


def _wrap_stream_writer(spark: SparkSession) -> None:
    wrap_stream_writer(is_connect=is_remote(spark))


def _wrap_merge_writer(spark: SparkSession) -> None:
    if is_remote(spark) or versions.SPARK < (4, 3):  # a Spark Connect server may be older than its client
        wrap_merge_writer(is_connect=is_remote(spark))


def _start_adapter(spark: SparkSession) -> None:
    """Add the adapter's jar to Spark, and tell the adapter which Python to run.

    Where possible, this avoids registering a Python source, which would start a Spark worker.
    """
    if spark.version.startswith("4.2.0") and spark.conf.get(_COLUMNAR_UDF_SETTING, None) is None:
        spark.conf.set(_COLUMNAR_UDF_SETTING, "false")  # SPARK-58241: a Python UDF hangs on any columnar scan
    if not _add_jar(spark):
        _register_locally(spark)  # the adapter then takes its Python from the source
        return
    jvm: Any = spark._jvm
    with _using_task_python(spark) as context:
        jvm.jjq.spark.host.Interpreter.register(_wrap_function(context, AdapterSource))


def _register_locally(spark: SparkSession) -> None:
    with _using_task_python(spark) as context:
        sources = spark._jsparkSession.sessionState().dataSourceManager()
        if name := next(filter(sources.dataSourceExists, ("jjq", "jjq_python")), None):
            _configure_source(sources.lookupDataSource(name).dataSourceCls(), context)
        else:
            _register_source(spark)
    spark.conf.set(_INTERPRETER_SETTING, "")


@contextlib.contextmanager
def _using_task_python(spark: SparkSession) -> Iterator[SparkContext]:
    """Give the block a context with the tasks' interpreter and this process's current credentials.

    The credentials must be passed on, because the JVM has only the environment variables that it started with.
    """
    context = spark.sparkContext
    environment = context.environment
    with _as_active_session(spark), using_task_interpreter(spark):
        context.environment = context.environment | _current_credentials(spark)
        try:
            yield context
        finally:
            context.environment = environment


@contextlib.contextmanager
def using_task_interpreter(spark: SparkSession) -> Iterator[None]:
    """Run the Python functions that the block gives to Spark with an interpreter that has jjq."""
    context = spark.sparkContext
    with _interpreter_lock:
        configured_python = context.pythonExec
        context.pythonExec = _task_python(spark)
        try:
            yield
        finally:
            context.pythonExec = configured_python


def _current_credentials(spark: SparkSession) -> dict[str, str]:
    """Return the environment variables with this process's credentials, for the tasks.

    A different value in `spark.executorEnv` takes precedence, unless the driver's variable has changed since the JVM
    started, as after a renewal.
    """
    jvm: Any = spark._jvm
    credentials = {}
    for name in _CREDENTIAL_VARIABLES:
        value = os.environ.get(name)
        if value is None:
            continue
        is_overridden = spark.sparkContext.environment.get(name, value) != value
        if is_overridden and value == jvm.java.lang.System.getenv(name):
            log.warning("jjq uses spark.executorEnv.%s, which differs from the driver's variable %s", name, name)
        else:
            credentials[name] = value
    return credentials


def _configure_source(function: Any, context: SparkContext) -> None:
    """Set the Python interpreter and environment of a source that Spark has already discovered, by reflection.

    Registering the source again would be simpler, but Spark 4.0 refuses that, and later releases log a warning in every
    copy of the session.
    """
    settings = {
        "pythonExec": context.pythonExec,
        "pythonVer": context.pythonVer,
        "pythonIncludes": context._python_includes,
        "envVars": context.environment,
    }
    for name, value in settings.items():
        field = function.getClass().getDeclaredField(name)
        field.setAccessible(True)
        field.set(function, value)


def _register_source(spark: SparkSession) -> None:
    try:
        spark.dataSource.register(DefaultSource)
    except AnalysisException as error:
        if error.getCondition() != "DATA_SOURCE_ALREADY_EXISTS":
            raise
        spark.dataSource.register(AdapterSource)


def _task_python(spark: SparkSession) -> str:
    """Choose the Python interpreter for tasks.

    Spark's default interpreter may lack jjq. The driver's interpreter is used instead in local mode, or if
    PYSPARK_DRIVER_PYTHON is set and PYSPARK_PYTHON is not.
    """
    context = spark.sparkContext
    driver_python = shutil.which(os.environ.get("PYSPARK_DRIVER_PYTHON", ""))
    is_local = str(context.master).partition("[")[0] == "local"
    if context.pythonExec == "python3" and is_local:
        return sys.executable
    if "PYSPARK_PYTHON" not in os.environ and driver_python == sys.executable:
        return os.environ["PYSPARK_DRIVER_PYTHON"]
    return context.pythonExec


def is_remote(spark: SparkSession) -> bool:
    return type(spark).__module__.startswith("pyspark.sql.connect.")


def register_catalog(spark: SparkSession, name: str = "jjq", **options: Unpack[CatalogKeywords]) -> None:
    """Make a store's topics the tables of a Spark catalog, such as `jjq.flights`.

    `options` are the connection options of `format("jjq")`: `path`, `url`, or `broker` with its token and TLS files.
    The first call on a machine compiles the adapter, which a Spark Connect server must already have. Registering a
    name again changes its store. Raises InvalidArgument.
    """
    require_spark_4()

    if not re.fullmatch(r"\w+", name, re.ASCII) or name.lower() == "spark_catalog":
        raise InvalidArgument(f"a catalog's name is letters, digits and underscores, and not spark_catalog: {name!r}")
    store_options = with_named_address({key.lower(): str(value) for key, value in options.items() if value is not None})
    CatalogOptions(store_options).location()
    setting = f"spark.sql.catalog.{name}"
    existing_class = spark.conf.get(setting, None)
    if existing_class not in (None, CATALOG_CLASS):
        raise InvalidArgument(f"the session already has another catalog named {name!r}; choose another name")
    is_connect = is_remote(spark)
    if store_options.get("path") and not is_connect:
        store_options["path"] = os.path.abspath(to_local_path(store_options["path"]))
    public_prefix = f"{setting}."
    secret_prefix = f"{_SECRET_PREFIX}.{name}."
    settings = {
        (secret_prefix if key in _SECRET_OPTIONS else public_prefix) + key: value
        for key, value in store_options.items()
    }
    old_settings = {
        key: spark.conf.get(key) for key in spark.conf.getAll if key.startswith((public_prefix, secret_prefix))
    }
    old_options = {
        key.removeprefix(public_prefix).removeprefix(secret_prefix): old_settings[key] for key in old_settings
    }
    if is_connect and existing_class and old_options != store_options:
        raise InvalidArgument(
            f"on Spark Connect, catalog {name!r} keeps the options that it has; choose another name, or start a new session"
        )
    _wrap_stream_writer(spark)
    _wrap_merge_writer(spark)
    if not is_connect:
        _check_installed_jar(spark)
        _start_adapter(spark)
    for key in old_settings.keys() - settings.keys():
        spark.conf.unset(key)
    for key, value in {**settings, setting: CATALOG_CLASS}.items():
        spark.conf.set(key, value)
    if not is_connect:
        _initialize_catalog(spark, name, store_options)


def _initialize_catalog(spark: SparkSession, name: str, options: dict[str, str]) -> None:
    """Give the catalog its options. A session keeps the catalogs that it has used, with their first options."""
    jvm: Any = spark._jvm
    with _as_active_session(spark):
        catalog = spark._jsparkSession.sessionState().catalogManager().catalog(name)
        catalog.initialize(name, jvm.org.apache.spark.sql.util.CaseInsensitiveStringMap(options))


@contextlib.contextmanager
def _as_active_session(spark: SparkSession) -> Iterator[None]:
    """Make `spark` the thread's active session during the block. Spark looks for catalogs and sources there."""
    jvm: Any = spark._jvm
    sessions = jvm.org.apache.spark.sql.classic.SparkSession
    previous_session = sessions.getActiveSession()
    sessions.setActiveSession(spark._jsparkSession)
    try:
        yield
    finally:
        if previous_session.isDefined():
            sessions.setActiveSession(previous_session.get())
        else:
            sessions.clearActiveSession()


def _check_installed_jar(spark: SparkSession) -> None:
    """Refuse a jar of another release on the class path. Its classes would take precedence over this release's."""
    if jar := installed_jar(spark._jvm):
        check_jar_release(release_of(jar), str(jar))


def _add_jar(spark: SparkSession) -> bool:
    """Add the adapter's jar to Spark, and return whether every thread can load its classes.

    That is so if the class loader of spark-submit takes the jar. Otherwise, the jar is added with ADD JAR.
    """
    jvm: Any = spark._jvm
    loader = jvm.java.lang.Thread.currentThread().getContextClassLoader()
    root_loader = None
    jar = cached_jar(spark.version, spark.sparkContext._gateway)
    installed_path = installed_jar(jvm)
    if installed_path and installed_path != jar and is_outdated(installed_path):
        log.warning(
            "Spark uses the adapter in %s, which was built for another version of Spark or from other sources; "
            "remove that jar or write it again with `jjq spark-jar`, and then restart Spark",
            installed_path,
        )
    while loader is not None and is_instance_of(spark.sparkContext._gateway, loader, "java.net.URLClassLoader"):
        loader, root_loader = loader.getParent(), loader
    if root_loader is not None and is_instance_of(spark.sparkContext._gateway, root_loader, _MUTABLE_LOADER):
        root_loader.addURL(jvm.java.io.File(str(jar)).toURI().toURL())
        if not (context := spark.sparkContext._jsc).isLocal():  # tasks need it too
            context.addJar(jar.as_uri())
        return True
    spark.sql(f'ADD JAR "{jar.as_uri()}"')
    return False
