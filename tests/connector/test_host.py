"""The host, its children and their link, with this process in place of a JVM."""

import contextlib
import fcntl
import os
import re
import signal
import socket
import stat
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pyspark
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from jjq.base.release import VERSION
from pyspark_jjq import adapter
from pyspark_jjq.adapter import jar, messages
from pyspark_jjq.host.link import Link, LinkClosedError
from pyspark_jjq.host.processes import READY
from pyspark_jjq.store_cache import MAX_UNUSED
from tests.support.cluster import wait_until
from tests.support.host_processes import DRIVER, TASK, descendants, is_running
from tests.support.readers import location_option

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="finds the children by their names in /proc")
ROWS = pa.record_batch({"n": [1, 2, 3]})
SCHEMA = from_arrow_schema(ROWS.schema).json()


class Caller(Link):
    """The JVM's end of a link."""

    def call(self, operation, *attachments, **arguments):
        self.send(operation, *attachments, **arguments)
        reply = self.receive()
        return reply.value, [each.to_pybytes() for each in reply.attachments]

    def send(self, operation, *attachments, **arguments):
        self._owes_reply = True
        self._send({"operation": operation, **arguments}, attachments)

    def close(self):
        self._connection.close()


class Host:
    def __init__(self, stack, jar_release=VERSION, **variables):
        command = [sys.executable, "-m", "pyspark_jjq.host", jar_release, pyspark.__version__, ""]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = stack.enter_context(subprocess.Popen(command, env=os.environ | variables, text=True, **pipes))
        self.folder = Path(next(line for line in self.process.stdout if line.startswith(READY))[len(READY) : -1])
        self._stack = stack

    def link(self, role):
        connection = self._stack.enter_context(socket.socket(socket.AF_UNIX))
        connection.connect(str(self.folder / role))
        return Caller(connection)

    def children(self, name):
        return descendants(self.process.pid, name)


@pytest.fixture
def stack():
    with contextlib.ExitStack() as opened:
        yield opened


def options(store):
    return location_option(store) | {"topic": "t"}


def stage(host, driver, store):
    """Run the task of a batch write, and return the attachments of its commit."""
    _, [writer] = driver.call("writer", format={}, options=options(store), columns=SCHEMA, streaming=False)
    task, sink = host.link("task"), pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, ROWS.schema) as stream:
        stream.write_batch(ROWS)
    assert task.call("write", writer, partition=0, properties={}) == task.call("rows", sink.getvalue())
    return writer, *task.call("end")[1]


def read(host, driver, store):
    request = {"options": options(store), "format": {"schema": SCHEMA, "inferred": True}, "moment": {}}
    _, [reader] = driver.call("scan", **request)
    _, [planned] = driver.call("tasks", reader)
    task = host.link("task")
    task.call("read", reader, planned, columnar=True)
    assert task.call("stop") == ({"result": None}, [])
    _, [rows] = task.call("read", reader, planned, columnar=True)
    assert task.call("next") == ({"result": None}, [])
    return pa.ipc.read_record_batch(pa.py_buffer(rows), ROWS.schema)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("forks", [True, False])
def test_children_write_and_read_and_end_with_their_links(store, stack, tmp_path_factory, forks):
    site = tmp_path_factory.mktemp("site")
    thread = "import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()"
    (site / "sitecustomize.py").write_text("" if forks else thread)
    long = site / ("x" * 120)
    long.mkdir()
    host = Host(stack, PYTHONPATH=os.pathsep.join([str(site), *sys.path]), TMPDIR=str(long))
    driver = host.link("driver")
    assert driver.call("commit", *stage(host, driver, store)) == ({"result": None}, [])
    assert read(host, host.link("driver"), store) == ROWS
    assert stat.S_IMODE(host.folder.stat().st_mode) == 0o700
    assert (len(host.children(DRIVER)), len(host.children(TASK))) == (1, 2)
    assert len(host.children("host.processes")) == (0 if forks else 3)
    children = host.children("python:")
    stack.close()
    wait_until(lambda: not any(map(is_running, children)))
    assert not host.folder.exists()


@pytest.mark.slow
@pytest.mark.embedded
def test_an_error_leaves_the_link_usable_and_a_killed_child_is_replaced(store, stack):
    host = Host(stack)
    driver = host.link("driver")
    assert driver.call("schema", options=options(store))[0]["error"].startswith("jjq.errors.TopicNotFound: ")
    assert driver.call("unknown")[0]["error"].startswith("KeyError: ")
    staged = stage(host, driver, store)
    os.kill(*host.children(DRIVER), signal.SIGKILL)
    with pytest.raises(LinkClosedError):
        driver.call("commit", *staged)
    host.link("driver").call("commit", *staged)
    assert store.topic("t").read().read_all()["n"].to_pylist() == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.embedded
def test_a_stuck_call_holds_up_no_other_and_ends_with_the_last_link(store, stack):
    topic = store.create_topic("t", schema=ROWS.schema)
    topic.push({"n": 0})
    host, directory = Host(stack), store.context.storage.partition_dir(topic.id, 0)
    stuck, other = host.link("driver"), host.link("driver")
    staged, before = stage(host, stuck, store), set(directory.iterdir())
    with next(directory.glob("*lock")).open() as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        stuck.send("commit", *staged)
        wait_until(lambda: set(directory.iterdir()) != before)
        assert read(host, other, store)["n"].to_pylist() == [0]
        stuck.close()
        other.close()
        wait_until(lambda: not host.children(DRIVER))
    assert topic.read().read_all()["n"].to_pylist() == [0]


@pytest.mark.slow
def test_the_drivers_child_closes_old_stores_except_that_of_a_stream(stack, tmp_path):
    host, paths = Host(stack), [tmp_path / str(n) for n in range(MAX_UNUSED + 2)]
    stream, driver = host.link("driver"), host.link("driver")
    for path in paths:
        with jjq.open(path, maintenance=False) as store:
            store.create_topic("t", schema=ROWS.schema)
        link, operation = (stream, "stream") if path == paths[0] else (driver, "schema")
        assert "result" in link.call(operation, options=options(store), format={"schema": SCHEMA, "inferred": True})[0]
    [child] = host.children(DRIVER)

    def closed():
        with contextlib.suppress(FileNotFoundError):
            files = [file.readlink() for file in Path(f"/proc/{child}/fd").iterdir()]
            return [path for path in paths if not any(file.is_relative_to(path) for file in files)]

    assert wait_until(closed) == [paths[1]]


@pytest.mark.slow
@pytest.mark.parametrize(("argument", "named_release"), [("2", "0.17.0"), ("99.0.0", "99.0.0")])
def test_driver_and_tasks_refuse_the_jar_of_another_release(stack, argument, named_release):
    host = Host(stack, argument)
    for role, operation in (("driver", "schema"), ("task", "read")):
        error = host.link(role).call(operation)[0]["error"]
        assert error.startswith("jjq.errors.InvalidArgument: ")
        assert named_release in error
        assert jjq.__version__ in error


def test_the_jar_has_the_release_of_jjq_and_the_ready_line_of_the_host():
    java = jar.sources()["jjq/spark/host/Host.java"].decode()
    assert f'RELEASE = "{jjq.__version__}"' in java
    assert f'READY = "{READY}"' in java


def test_the_declared_fields_are_those_that_java_sends_and_python_reads():
    """mypy accepts `get` and `in` with any key."""

    def found(pattern, files):
        paths = Path(adapter.__file__).parents[1].glob(files)
        return {name for path in paths for name in re.findall(pattern, path.read_text())}

    declared = {
        key for name, kind in vars(messages).items() if name.endswith("Request") for key in kind.__annotations__
    }
    assert found(r'request\.get\("(\w+)"', "*/*.py") | found(r'"(\w+)" (?:not )?in request\b', "*/*.py") <= declared
    assert found(r'(?:arguments|request)\.(?:put\w*|set)\("(\w+)"', "adapter/java/**/*.java") <= declared
    # Java passes these on without naming them.
    from_replies = {"read_at", "removed", "redacted_at", "partitioned_by", "is_first_load", "creates"}
    from_aliases = {"statement_id"}
    assert declared - found(r'"(\w+)"', "adapter/java/**/*.java") <= from_replies | from_aliases
