"""A new process loads only the modules that it uses, and loading them late changes nothing else."""

import ast
import contextlib
import json
from pathlib import Path

import pytest

import jjq
from tests.compat.harness import broker, run_python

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


def test_imports_help_and_a_first_open_load_only_what_they_need(tmp_path):
    plain, backends, usage, opened = modules_after(
        "import jjq; assert {*jjq.__all__, 'errors', 'model'} <= {*dir(jjq)} and not hasattr(jjq, 'missing')",
        "import jjq.backends",
        "from jjq.cli import main\nwith contextlib.suppress(SystemExit): main(['--help'])",
        f"jjq.open({str(tmp_path)!r}, maintenance=False).close()",
    )
    assert {name for name in plain if name.startswith("jjq.")} == {
        *("jjq._exports", "jjq._ranges", "jjq.errors"),
        *("jjq.api", "jjq.api.produce", "jjq.api.produce.open_producers"),
        *("jjq.base", "jjq.base.checks", "jjq.base.clock", "jjq.base.forks", "jjq.base.imports"),
        *("jjq.base.release", "jjq.base.urls"),
    }
    assert not backends & {"jjq.catalog", "jjq.directory", "jjq.server", "click"}
    assert not usage & {*EMBEDDED, *REMOTE, *OPTIONAL}
    assert opened & {*EMBEDDED, *REMOTE, *OPTIONAL} == {*EMBEDDED}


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
