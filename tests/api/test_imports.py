"""A new process loads only the modules that it uses, and loading them late changes nothing else."""

import ast
import contextlib
import json
import re
import sys
from pathlib import Path

import pytest

import jjq
from tests.compat.harness import ROOT, broker, run_python

EMBEDDED = ("jjq.engine", "jjq.catalog.base", "jjq.directory.storage", "sqlite3")
REMOTE = ("jjq.client.connection", "pyarrow.flight")
OPTIONAL = ("jjq.postgres", "psycopg", "pyarrow.compute", "pandas", "duckdb", "starlette", "rich")
STEPS = """
import contextlib, io, json, sys
loaded = []
for step in sys.argv[1:]:
    with contextlib.redirect_stdout(io.StringIO()):
        exec(step)
    loaded.append(list(sys.modules))
print(json.dumps(loaded))
"""


def modules_after(*steps):
    return [set(names) for names in json.loads(run_python("-c", STEPS, *steps))]


def own_modules(modules, package):
    return {name.removeprefix(f"{package}.") for name in modules if name.startswith(f"{package}.")}


def test_imports_help_and_a_first_open_load_only_what_they_need(tmp_path):
    plain, usage, backends, opened = modules_after(
        "import jjq; assert {*jjq.__all__, 'errors', 'model'} <= {*dir(jjq)} and not hasattr(jjq, 'missing')",
        "from jjq.cli import main\nwith contextlib.suppress(SystemExit): main(['--help'])",
        "import jjq.backends",
        f"jjq.open({str(tmp_path)!r}, maintenance=False).close()",
    )
    assert own_modules(plain, "jjq") == {
        *("_exports", "_ranges", "errors", "api", "api.produce", "api.produce.open_producers"),
        *("base", "base.checks", "base.clock", "base.forks", "base.imports", "base.release", "base.urls"),
    }
    assert own_modules(usage - plain, "jjq") == {
        *("base.terminal", "cli", "cli.commands", "cli.exits", "cli.invocation", "cli.parsing", "cli.usage")
    }
    assert "click" not in plain
    assert not usage & {"pyarrow", "numpy", *EMBEDDED, *REMOTE, *OPTIONAL}
    assert not backends & {"jjq.catalog", "jjq.directory", "jjq.server"}
    assert opened & {*EMBEDDED, *REMOTE, *OPTIONAL} == {*EMBEDDED}


def test_a_command_loads_no_other_command(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("t", schema={"a": int}).push({"a": 1})
    (loaded,) = modules_after(
        f"from jjq.cli import main; assert main(['topic', 'list', '--store', {str(tmp_path)!r}]) == 0"
    )
    other_commands = {"channels", "export", "maintenance", "pipes", "push", "serve", "sql", "tail", "tokens"}
    assert own_modules(loaded, "jjq.cli") & {"topics", *other_commands} == {"topics"}
    assert not loaded & {"jjq.server", "jjq.loading.sources", "asyncio", "ssl", *REMOTE, *OPTIONAL}


def test_spark_finds_the_data_source_without_loading_arrow():
    plain, found = modules_after("import pyspark_jjq", "pyspark_jjq.DefaultSource")
    assert not plain & {"pyarrow", "pyspark"}
    assert not found & {"jjq.store", "pyspark_jjq.read", "pyspark_jjq.write"}


@pytest.mark.slow
def test_a_client_does_not_load_the_engine(tmp_path):
    with broker(tmp_path, "--no-http") as ready:
        (loaded,) = modules_after(
            f"import jjq; store = jjq.connect({ready['flight']!r}); store.create_topic('t')\n"
            "assert 'connected' in repr(store) and not hasattr(store, 'engine'); store.close()\n"
            f"from jjq.cli import main; assert main(['topic', 'list', '--json', '--broker', {ready['flight']!r}]) == 0"
        )
    assert loaded & {*EMBEDDED, *REMOTE, "jjq.postgres"} == {*REMOTE}


def test_type_checkers_see_the_names_that_load_on_first_use():
    tree = ast.parse(Path(jjq.__file__).read_text(encoding="utf-8"))
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    declared = {alias.asname or alias.name: (node.module, alias.name) for node in imports for alias in node.names}
    for name in jjq.__all__:
        module, attribute = declared[name]
        assert getattr(jjq, name) is getattr(__import__(module, fromlist=[attribute]), attribute)


WRITE_AND_READ = """
import pyarrow as pa
with jjq.connect(location) if location.startswith("jjq:") else jjq.open(location, maintenance=False) as store:
    topic = store.create_topic("t", schema={"a": int})
    with store.stage() as stage:
        stage.write(topic, pa.table({"a": [1, 2]}))
        store.commit(stage.finish(), "writer", 1)
    assert store.delete_rows("t", "a = 1") == 1
    assert topic.read(where="a > 0").read_all().num_rows == 1
    store.maintain()
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["directory", "shared", "remote"])
def test_preload_leaves_nothing_to_import_for_a_write_and_a_read(tmp_path, request, kind):
    with contextlib.ExitStack() as stack:
        location = request.getfixturevalue("shared").url if kind == "shared" else str(tmp_path)
        if kind == "remote":
            location = stack.enter_context(broker(tmp_path, "--no-http"))["flight"]
        preload = f"import jjq.backends; jjq.backends.preload({kind!r}); location = {location!r}"
        before, after = modules_after(preload, WRITE_AND_READ)
    late = [name for name in after - before if name.startswith(("jjq", "psycopg"))]
    assert [name for name in late if not name.startswith("jjq.filters.")] == []  # the parser of SQL text is large


# The import of the engine pauses until the main thread has begun to fork.
FORK_DURING_OPEN = """
import os, signal, sys, threading, warnings, jjq

importing, forking = threading.Event(), threading.Event()

class Paused:
    def find_spec(self, name, path=None, target=None):
        if name == "jjq.engine.backend":
            from importlib.machinery import PathFinder
            spec = PathFinder.find_spec(name, path)
            execute = spec.loader.exec_module
            spec.loader.exec_module = lambda module: (importing.set(), forking.wait(), execute(module))
            return spec

def push(name):
    with jjq.open(f"{sys.argv[1]}/{name}", maintenance=False) as store:
        offsets.append(store.create_topic("t").push(b"a").offset)

sys.meta_path.insert(0, Paused())
sys.unraisablehook = lambda error: (sys.__unraisablehook__(error), os._exit(3))
warnings.simplefilter("ignore", DeprecationWarning)
os.register_at_fork(before=forking.set)
offsets, threads = [], [threading.Thread(target=push, args=[number]) for number in range(3)]
for thread in threads:
    thread.start()
importing.wait()
if not (child := os.fork()):
    signal.alarm(60)
    jjq.open(f"{sys.argv[1]}/child", maintenance=False).close()
    os._exit(0)
for thread in threads:
    thread.join()
print(offsets, os.waitpid(child, 0)[1])
"""


@pytest.mark.slow
def test_a_fork_waits_for_threads_that_open_their_first_store(tmp_path):
    assert run_python("-c", FORK_DURING_OPEN, tmp_path) == "[0, 0, 0] 0\n"


# The first hook stands for the wait for another thread's import, which registers hooks of its own.
HOOKS_ADDED_DURING_A_FORK = """
import os
from jjq.base.forks import register_at_fork

def add(name, before=list):
    register_at_fork(
        before=lambda: (print("before", name), before()), after_in_parent=lambda: print("after", name), after_in_child=list
    )

add("first", lambda: add("late"))
add("second")
os.fork() or os._exit(0)
"""


def test_hooks_that_are_added_during_a_fork_run_in_pairs():
    calls = run_python("-c", HOOKS_ADDED_DURING_A_FORK).splitlines()
    assert calls == ["before second", "before first", "before late", "after first", "after second", "after late"]


LATE = {
    "exit handler before the first use": (
        "atexit.register(lambda: producer.push('t', b'last')); producer = jjq.open(sys.argv[1]).producer()"
    ),
    "first use in an exit handler": "atexit.register(push)",
    "first use after the main thread": (
        "threading.Thread(target=lambda: (threading.main_thread().join(), push())).start()"
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("program", LATE.values(), ids=LATE)
def test_a_push_while_the_program_exits_is_written(tmp_path, program):
    push = "def push():\n with jjq.open(sys.argv[1], maintenance=False) as store: store.topic('t').push(b'last')"
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t")
        run_python("-c", f"import atexit, sys, threading, jjq\n{push}\n{program}", tmp_path)
        assert topic.read().read_all()["value"].to_pylist() == [b"last"]


# Replaces the classes as freezegun does.
FROZEN = """
import contextlib, datetime, sys, jjq
from unittest import mock

fakes = {name: type("Fake", (getattr(datetime, name),), {}) for name in ("date", "datetime")}
modules = [module for name, module in sys.modules.items() if name.startswith("jjq")]
with contextlib.ExitStack() as frozen:
    for name, fake in fakes.items():
        real = getattr(datetime, name)
        for module in (*modules, datetime):
            for key in [key for key, value in vars(module).items() if value is real]:
                frozen.enter_context(mock.patch.object(module, key, fake))
    store = jjq.open(sys.argv[1], maintenance=False)
    assert datetime.date is fakes["date"]
with store:
    topic = store.create_topic("t", schema={"day": datetime.date})
    topic.push({"day": datetime.date(2020, 1, 2)})
    print(topic.read().read_all()["day"][0])
"""


@pytest.mark.slow
def test_first_use_with_a_frozen_clock_keeps_the_real_date_classes(tmp_path):
    assert run_python("-c", FROZEN, tmp_path) == "2020-01-02\n"


# A lazy import may be resolved while freezegun has replaced the clock.
# It later restores the modules' globals, but not what a module has put in a table, a default or a class.
LOADED_WHILE_FROZEN = """
import datetime, gc, importlib, pkgutil, sys, time, types
import jjq.store, pandas, pyspark.sql, pyspark_jjq

real_clock = time.monotonic
fakes = {name: type("Fake", (getattr(datetime, name),), {}) for name in ("date", "datetime")}
vars(datetime).update(fakes)
fakes["monotonic"] = time.monotonic = lambda: real_clock()
names = [
    module.name
    for package in (jjq, pyspark_jjq)
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
    if not module.name.endswith("__main__")
]

def has_fake(value, depth=0):
    if any(value is fake for fake in fakes.values()):
        return True
    is_foreign = isinstance(value, type | types.FunctionType) and "jjq" not in str(value.__module__)
    is_namespace = isinstance(value, types.ModuleType) or type(value) is dict and "__builtins__" in value
    is_instance = isinstance(value, fakes["date"].__base__)
    if is_foreign or is_namespace or is_instance or depth == 4:
        return False
    return any(has_fake(part, depth + 1) for part in gc.get_referents(value))

for module in map(importlib.import_module, names):
    for name in list(vars(module)):
        value = getattr(module, name)
        is_own = not isinstance(value, type | types.FunctionType) or value.__module__ == module.__name__
        if is_own and not name.startswith("__") and has_fake(value):
            print(module.__name__, name)
"""


@pytest.mark.slow
def test_every_lazy_import_resolves_and_no_module_keeps_a_frozen_clock():
    assert run_python("-c", LOADED_WHILE_FROZEN) == ""


# Each round reads the modules as freezegun does when it starts. pandas crashes the process if it loads at that time.
LIBRARIES_LOADED_WHILE_FROZEN = """
import datetime, sys
from unittest import mock
import pyspark.sql, pyspark_jjq

fakes = {name: type("Fake", (getattr(datetime, name),), {}) for name in ("date", "datetime")}
libraries = set()

class Recorder:
    def find_spec(self, name, path=None, target=None):
        if datetime.date is fakes["date"] and "." not in name and name not in sys.stdlib_module_names:
            libraries.add(name)
            if name == "pandas":
                raise ImportError(name)

def read_attributes():
    read_names = set()
    while names := [name for name in sys.modules if "jjq" in name and name not in read_names]:
        read_names.update(names)
        with mock.patch.multiple(datetime, **fakes):
            for name in names:
                for attribute in dir(sys.modules[name]):
                    getattr(sys.modules[name], attribute)

sys.meta_path.insert(0, Recorder())
read_attributes()
import jjq.cli, jjq.migration, jjq.recovery
with jjq.open(sys.argv[1], maintenance=False):
    read_attributes()
print(*sorted(libraries))
"""


def test_freezegun_loads_no_library_through_a_lazy_import(tmp_path):
    assert run_python("-c", LIBRARIES_LOADED_WHILE_FROZEN, tmp_path).split() == []


def test_modules_hide_their_lazy_imports():
    lazy_import = re.compile(r"^lazy (?:from|import) (\w+)", re.MULTILINE)
    exposing_modules = []
    for path in (*ROOT.glob("broker/jjq/**/*.py"), *ROOT.glob("connector/**/*.py")):
        text = path.read_text(encoding="utf-8")
        if {*lazy_import.findall(text)} - sys.stdlib_module_names and "hide_lazy_imports(globals())" not in text:
            exposing_modules.append(path.relative_to(ROOT).as_posix())
    assert exposing_modules == ["connector/pyspark_jjq/__init__.py"]  # it lists the public names


WITHOUT_EXTRAS = """
import sys
sys.modules.update(dict.fromkeys(sys.argv[2:]))
import jjq, jjq.migration, jjq.recovery

with jjq.open(sys.argv[1], maintenance=False) as store:
    topic = store.create_topic("t", schema={"a": int})
    topic.push({"a": 1})
    store.create_topic("raw")
    database = "postgresql://127.0.0.1:1/none"
    calls = [
        lambda: store.delete_rows("t", "a = 1"),
        lambda: store.sql("DELETE FROM t"),
        lambda: store.export_delta("t", f"{sys.argv[1]}-delta"),
        lambda: store.create_pipe("raw", "decoded", format="avro", registry="http://127.0.0.1:1"),
        lambda: store.create_pipe("raw", "decoded", format="protobuf", registry="http://127.0.0.1:1"),
        lambda: jjq.open(database),
        lambda: jjq.recovery.repair(database),
        lambda: jjq.migration.upgrade(database),
        lambda: jjq.migration.migrate(sys.argv[1], database, data=f"{sys.argv[1]}-data"),
    ]
    for call in calls:
        try:
            call()
        except jjq.InvalidArgument as error:
            print(error.message.partition("pip install")[2])
    assert [topic.name for topic in store.topics()] == ["raw", "t"] and topic.count() == 1 and not store.pipes()
"""


def test_missing_extra_is_reported_before_any_change(tmp_path):
    needed = ["sqlglot", "duckdb", "deltalake", "fastavro", "ptars", *["psycopg"] * 4]
    advice = run_python("-c", WITHOUT_EXTRAS, tmp_path / "store", *needed).splitlines()
    assert [package for package, line in zip(needed, advice, strict=True) if package not in line] == []
    assert [path.name for path in tmp_path.iterdir()] == ["store"]
