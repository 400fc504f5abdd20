"""Unclosed producers are flushed when their store closes or their process exits."""

import errno
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import jjq
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from jjq.system import files
from tests.support.messages import mentions

pytestmark = pytest.mark.slow

BEGIN = """
import os, sys
import jjq
where = sys.argv[1]
store = jjq.connect(where) if where.startswith("jjq:") else jjq.open(where)

def push(what):
    producer = store.producer(linger_ms=60_000)
    for i in range(1000):
        producer.push("t", b"%s %d" % (what, i))
    return producer

producer = push(b"own")
"""
ON_TERM = """
import signal
signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
"""
ENDS = {
    "exit": ("sys.exit(3)", 3),
    "terminated": (ON_TERM + "os.kill(os.getpid(), signal.SIGTERM)", 143),
    "raise": ("raise SystemError", 1),
    "interval": ("store.create_topic('synced', sync='interval')\nproducer.push('synced', b'')", 0),
}
IN_PROCESSES = """
import multiprocessing

def others():
    push(b"child's")
    producer.push("t", b"child's 1000")

child = multiprocessing.get_context("fork").Process(target=others)
child.start()
child.join()
forked = os.fork()
if forked == 0:
    sys.exit(5)  # by the same way out as the parent, with what is the parent's to write
assert os.waitstatus_to_exitcode(os.waitpid(forked, 0)[1]) == 5
sys.exit(child.exitcode)
"""
OUTLIVES = """
import sys, threading
import jjq
store = jjq.open(sys.argv[1])

def outlive():
    threading.main_thread().join()
    store.create_topic("t").push_many([b"many %d" % i for i in range(300)])
    producer = store.producer(linger_ms=60_000)
    for i in range(1000):
        producer.push("t", b"own %d" % i)

threading.Thread(target=outlive).start()
"""
PUSHES_AT_EXIT = """
import atexit, sys
import jjq
producer = jjq.open(sys.argv[1]).producer(linger_ms=60_000)
atexit.register(lambda: producer.push("t", b"last"))
producer.push("t", b"first")
"""
LOOKS_AT_EXIT = """
import atexit, sys
import jjq
store = jjq.open(sys.argv[1])
atexit.register(lambda: print(store.topic("t").offsets()[0].end))
producer = store.producer(linger_ms=60_000)
producer.push("t", b"first")
"""
# The interpreter closes the generator after the exit handlers, when other threads can no longer run.
CLOSED_BY_FINALISER = """
def use_store():
    with store, producer, store.create_subscriber("t") as subscriber:
        producer.flush()
        subscriber.poll(1)
        store.create_topic("synced", sync="interval").push(b"v")
        with store.channel("synced", "work", create=True, start="earliest") as channel:
            channel.receive(1, timeout=5)
            producer.push("t", b"own 1000")
            yield

suspended = use_store()
next(suspended)
"""
# Exits with 1,000 records for a disk that stays full. Only an interrupt can end the flush, which would retry for a day.
INTERRUPTED = """
import errno, multiprocessing, os, signal, sys
import jjq
from jjq.system import files

def full(fd):
    os.write(1, b"%d\\n" % os.getpid())  # in one write, because several threads sync at once
    raise OSError(errno.ENOSPC, "No space left on device")

def push():
    signal.signal(signal.SIGINT, signal.default_int_handler)
    producer = jjq.open(sys.argv[1]).producer(linger_ms=60_000, delivery_timeout_s=86_400)
    for i in range(1000):
        producer.push("t", b"%d" % i)
    files.datasync = full

if sys.argv[2] == "main":
    push()
else:
    child = multiprocessing.get_context("fork").Process(target=push)
    child.start()
    child.join()
    sys.exit(child.exitcode)
"""


def run(where: str, script: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", BEGIN + script, where],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def place(store: jjq.Store) -> str:
    return store.location


def values(store: jjq.Store) -> list[bytes]:
    found: list[bytes] = store.topic("t").read().read_all()["value"].to_pylist()
    return found


def own(what: bytes = b"own", count: int = 1000) -> list[bytes]:
    return [b"%s %d" % (what, i) for i in range(count)]


def test_closing_the_store_flushes_its_producers(reopen: Callable[..., jjq.Store]) -> None:
    store, other = reopen(), reopen()
    kept = other.producer(linger_ms=60_000)
    first, second = store.producer(linger_ms=60_000), store.producer(linger_ms=60_000)
    futures = [producer.push("t", b"%d" % i) for i, producer in enumerate([first, second, first])]
    lingering = kept.push("t", b"another store's")
    store.close()
    assert all(future.done() and future.exception() is None for future in futures)
    assert not lingering.done()
    assert sorted(values(reopen())) == [b"0", b"1", b"2"]
    with pytest.raises(jjq.StoreClosed):
        first.push("t", b"late")


def test_producer_cannot_be_created_while_its_store_is_closing(reopen: Callable[..., jjq.Store]) -> None:
    """Such a producer would never be closed, and its records would not be written."""
    store = reopen()
    errors: list[type[jjq.JjqError]] = []

    def make(_: object) -> None:
        try:
            store.producer().push("t", b"late")
        except jjq.JjqError as error:
            errors.append(type(error))

    store.producer(linger_ms=60_000).push("t", b"first").add_done_callback(make)
    store.close()
    assert errors == [jjq.StoreClosed]
    assert values(reopen()) == [b"first"]


@pytest.mark.embedded
def test_closing_a_store_waits_no_longer_than_its_producers_retry(
    reopen: Callable[..., jjq.Store], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    store = reopen()
    for name in "ab":
        store.create_topic(name)

    def full(fd: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    producer = store.producer(linger_ms=60_000, delivery_timeout_s=0.2)
    futures = [producer.push(name, b"v") for name in "ab"]
    with monkeypatch.context() as patched:
        patched.setattr(files, "datasync", full)
        store.close()
    assert all(isinstance(future.exception(0), jjq.StoreError) for future in futures)
    assert [
        [name for name in "ab" if mentions(each, 1, repr(name))] for each in caplog.messages if "record" in each
    ] == [["a"], ["b"]]


def test_unreachable_broker_is_waited_for_once(tmp_path: Path) -> None:
    settings = ServerSettings(store=tmp_path / "store", flight_port=0)
    with jjq.open(tmp_path / "store") as served:
        front = FlightServer(served, settings, Guard(settings))
        store = jjq.connect(f"jjq://127.0.0.1:{front.start()}", retry_s=0)
        producer = store.producer(linger_ms=60_000, delivery_timeout_s=0)
        futures = [producer.push(name, b"v") for name in "abc"]
        front.stop(30)
        store.close()
    errors = [future.exception(0) for future in futures]
    assert isinstance(errors[0], jjq.BrokerUnavailable)
    assert errors == errors[:1] * 3  # the same error object, so the other batches were not tried


@pytest.mark.embedded
def test_thread_that_outlives_the_main_thread_can_push(store: jjq.Store) -> None:
    """pyarrow's lazy imports could fail at that point."""
    ended = subprocess.run(
        [sys.executable, "-c", OUTLIVES, place(store)], capture_output=True, text=True, timeout=60, check=False
    )
    assert (ended.returncode, ended.stderr) == (0, "")
    assert values(store) == own(b"many", 300) + own()


@pytest.mark.embedded
def test_records_pushed_during_process_exit_are_written(store: jjq.Store) -> None:
    ended = subprocess.run(
        [sys.executable, "-c", PUSHES_AT_EXIT, place(store)], capture_output=True, text=True, timeout=60, check=False
    )
    assert (ended.returncode, ended.stderr) == (0, "")
    assert values(store) == [b"first", b"last"]


@pytest.mark.embedded
def test_resources_created_before_the_first_push_outlive_the_exit_flush(store: jjq.Store) -> None:
    """Examples are a temporary directory, or a broker that the process stops on exit."""
    ended = subprocess.run(
        [sys.executable, "-c", LOOKS_AT_EXIT, place(store)], capture_output=True, text=True, timeout=60, check=False
    )
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "1\n", "")


def test_unreferenced_producer_is_flushed_at_exit(store: jjq.Store) -> None:
    ended = run(place(store), "del producer, store")
    assert (ended.returncode, ended.stderr) == (0, "")
    assert values(store) == own()


@pytest.mark.always_on("broker", "shared")
def test_store_closes_quietly_while_the_interpreter_is_finalised(store, backend, location):
    ended = run(store.url if backend == "broker" else str(location), CLOSED_BY_FINALISER)
    assert (ended.returncode, ended.stderr) == (0, "")
    assert values(store) == own(count=1001)


@pytest.mark.sampled(2)
@pytest.mark.embedded
@pytest.mark.parametrize("end", ENDS)
def test_process_exit_flushes_its_producers(store: jjq.Store, end: str) -> None:
    script, code = ENDS[end]
    ended = run(place(store), script)
    assert ended.returncode == code, ended.stderr
    assert ended.stderr == "" or end == "raise"
    assert values(store) == own()
    if end == "interval":
        assert store.topic("synced").offsets()[0].end == 1


@pytest.mark.embedded
def test_each_process_flushes_its_own_records(store: jjq.Store) -> None:
    ended = run(place(store), IN_PROCESSES)
    assert (ended.returncode, ended.stderr) == (0, "")
    assert sorted(values(store)) == sorted(own() + own(b"child's", 1001))


@pytest.mark.embedded
@pytest.mark.parametrize("process", ["main", "child"])
def test_interrupt_ends_the_flush_at_exit(store: jjq.Store, process: str) -> None:
    store.create_topic("t")
    command = [sys.executable, "-c", INTERRUPTED, place(store), process]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as program:
        flushing_pid = int(program.stdout.readline())
        os.kill(flushing_pid, signal.SIGINT)
        try:
            _, log = program.communicate(timeout=20)
        except subprocess.TimeoutExpired:
            os.kill(flushing_pid, signal.SIGKILL)
            pytest.fail("the flush went on after the interrupt")
    assert program.returncode == 0
    # Apart from the retries, the log has one line: no traceback, and no record has failed by its timeout.
    (warning,) = [line for line in log.splitlines() if not mentions(line, "trying again")]
    assert mentions(warning, 1000, "interrupted")
    assert store.topic("t").offsets()[0].end == 0
