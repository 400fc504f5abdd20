"""Ctrl-C in a thread that pushes, waits or hands over to others leaves no thread waiting in any process."""

import contextlib
import functools
import gc
import itertools
import sys
import threading
import warnings
from collections.abc import Callable
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import pyarrow as pa
import pytest

import jjq
from jjq import Stage
from jjq.api.produce.accumulator import PendingBatch
from jjq.api.produce.producer import Producer
from jjq.directory import sqlite
from jjq.directory.log.active import ActiveFile
from jjq.directory.log.partition import PartitionLog
from jjq.format.sealed import SealedWriter
from jjq.format.stream import StreamReader
from jjq.storage.stage_writer import PartitionWriter
from jjq.storage.tailing.waiting import wait_for_records
from jjq.system import files, notification
from jjq.system.notification import Listener
from tests.support.stores import roll
from tests.support.tracing import raise_at_line, traced


def places(*functions: Any) -> list[tuple[CodeType, int]]:
    """The entry point and every line of each of these functions."""
    return [
        (function.__code__, line)
        for function in functions
        for line in sorted({at for *_, at in function.__code__.co_lines() if at})
    ]


def named(value: object) -> str:
    return getattr(value, "co_name", None) or str(value)


def is_jjq(frame: FrameType) -> bool:
    return frame.f_globals.get("__name__", "").partition(".")[0] == "jjq"


def is_interrupted(act: Callable[[], object], code: CodeType, line: int) -> bool:
    """Run the action with an interrupt at the given line, and return whether the line was reached."""
    return traced(act, raise_at_line(code, line))


def noted_closing() -> tuple[Callable[[int], None], list[int]]:
    """A replacement for the close function, and the list of descriptors that it found already closed."""
    real, again = files.close, []

    def close(fd: int) -> None:
        try:
            real(fd)
        except OSError:
            again.append(fd)
            raise

    return close, again


@pytest.mark.parametrize(
    ("code", "line"), places(PartitionLog.forget_active, ActiveFile.close_descriptors, StreamReader.close), ids=named
)
@pytest.mark.slow
def test_closed_file_is_never_used_or_closed_again_after_an_interrupt(
    code: CodeType, line: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    close, again = noted_closing()
    with jjq.open(tmp_path, maintenance=False) as store, jjq.open(tmp_path, maintenance=False) as other:
        topic = store.create_topic("t")
        topic.push(b"first")
        assert topic.offsets()[0].end == 1
        roll(other, "t")
        monkeypatch.setattr(files, "close", close)
        # Both pushes find a closed file.
        assert is_interrupted(lambda: (topic.push(b"second"), topic.offsets()), code, line)
        topic.push(b"third")
        assert topic.offsets()[0].end == topic.read().read_all().num_rows
        assert topic.read().read_all()["value"].to_pylist() in ([b"first", b"third"], [b"first", b"second", b"third"])
    assert not again


@pytest.mark.parametrize(
    ("code", "line"), places(SealedWriter.finish, SealedWriter.abandon, SealedWriter._close), ids=named
)
@pytest.mark.slow
def test_interrupt_while_closing_a_staged_file_leaves_no_file_and_no_double_close(
    code: CodeType, line: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    close, again = noted_closing()
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t", compression=None)  # so that the file is large enough to get a layout
        monkeypatch.setattr(files, "close", close)
        use = Stage.abandon if code is SealedWriter.abandon.__code__ else Stage.finish
        with store.stage() as stage:
            stage.write("t", pa.table({"value": [bytes(1000)] * 5000}))  # enough to be flushed before the stage ends
            assert is_interrupted(lambda: use(stage), code, line)
            stage.abandon()
        assert [path.name for path in topic.directory(0).iterdir() if path.name != "lock"] == []
    assert not again


@pytest.mark.parametrize(("code", "line"), places(PartitionWriter._finish_file), ids=named)
@pytest.mark.slow
def test_interrupt_while_listing_a_full_file_removes_it_once(
    code: CodeType, line: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Either its partition removes it, or it is removed with the listed files."""
    real, removed = files.unlink, []

    def unlink(path: Path) -> None:
        removed.append(path.name)
        real(path)

    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t", segment_bytes=1 << 20)
        monkeypatch.setattr(files, "unlink", unlink)
        with store.stage() as stage:
            data = pa.table({"value": [bytes(1000)] * 5000})
            assert is_interrupted(lambda: stage.write("t", data), code, line)
        assert [path.name for path in topic.directory(0).iterdir() if path.name != "lock"] == []
    assert len(removed) == len(set(removed)) == 2, removed  # the file and its sidecar


@pytest.mark.parametrize(("code", "line"), places(PartitionLog._listed_file_locked), ids=named)
@pytest.mark.slow
def test_pushes_continue_after_an_interrupted_commit(code: CodeType, line: int, tmp_path: Path) -> None:
    with jjq.open(tmp_path, maintenance=False) as store, jjq.open(tmp_path, maintenance=False) as other:
        topic = store.create_topic("t")
        topic.push(b"first")
        roll(other, "t")
        second = pa.table({"value": [b"second"]})
        assert is_interrupted(lambda: topic.push_table(second, writer_id="w", batch_id=1), code, line)
        topic.push(b"third")
        assert topic.read().read_all()["value"].to_pylist() == [b"first", b"third"]


@pytest.mark.sampled(40, fast=30)
@pytest.mark.parametrize("begun", [False, True], ids=["first", "next"])
@pytest.mark.parametrize(
    ("code", "line"), places(Producer.push, Producer._add_locked, PendingBatch.add, threading.Thread.start), ids=named
)
@pytest.mark.slow
def test_producer_writes_accepted_records_after_an_interrupt(
    code: CodeType, line: int, begun: bool, tmp_path: Path
) -> None:
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t")
        with store.producer(linger_ms=60_000) as producer:
            if begun:
                producer.push("t", b"first", key=b"first", headers={"is": b"first"})
            is_interrupted(lambda: producer.push("t", b"second", key=b"second", headers={"is": b"second"}), code, line)
            producer.push("t", b"third", key=b"third", headers={"is": b"third"})
            producer.flush(30)
        rows = topic.read(metadata=["_key", "_headers"]).read_all().to_pylist()
    assert [row["value"] for row in rows if row["value"] != b"second"] == [b"first", b"third"][not begun :]
    assert all(row["_key"] == row["value"] == row["_headers"][0]["value"] for row in rows)


def test_interrupting_a_push_that_waits_for_room_blocks_no_other(tmp_path: Path) -> None:
    """For example, a condition interrupted while reacquiring its lock could release another thread's lock."""

    def at_call(number: int) -> Callable[[FrameType, str, Any], Any]:
        left = itertools.count(number, -1)

        def trace(frame: FrameType, event: str, _: Any) -> Any:
            if frame.f_code.co_filename in (threading.__file__, producer_file) and next(left) == 0:
                raise KeyboardInterrupt

        return trace

    producer_file, others = Producer.push.__code__.co_filename, []
    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("t")
        numbers, interrupted = itertools.count(), True
        while interrupted:
            with store.producer(linger_ms=60_000, window=1) as producer:
                producer.push("t", b"first", key=b"k")
                interrupted = traced(lambda: producer.push("t", b"second", key=b"k"), at_call(number := next(numbers)))
                others.append(threading.Thread(target=producer.push, args=("t", b"third"), daemon=True))
                others[-1].start()
                others[-1].join(30)
                assert not others[-1].is_alive(), number
        values = store.topic("t").read().read_all()["value"].to_pylist()
    assert number > 3
    assert (values.count(b"first"), values.count(b"third")) == (number + 1, number + 1)


def push_in_background(store: jjq.Store) -> None:
    with store.producer(linger_ms=0) as producer:
        producer.push("t", b"value").result(30)


USES: dict[str, Callable[[jjq.Store], Callable[[], object]]] = {
    "producer": lambda store: functools.partial(push_in_background, store),
    "push": lambda store: functools.partial(store.topic("t").push, b"value"),
    "wait": lambda store: functools.partial(store.subscriber("s").pop, timeout=0.001),
}


@pytest.mark.parametrize("use", USES)
def test_interrupt_while_acquiring_a_lock_leaves_it_unlocked(use: str, tmp_path: Path) -> None:
    """A condition acquires its lock in Python code, so an interrupt can arrive just afterwards."""
    enter = threading.Condition.__enter__.__code__

    def trace(frame: FrameType, event: str, _: Any) -> Any:
        if frame.f_code is enter and event == "return" and frame.f_back and is_jjq(frame.f_back):
            raise KeyboardInterrupt
        return trace

    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("t", sync="interval", sync_interval_ms=3_600_000)
        store.create_subscriber("t", "s", start="latest")
        act = USES[use](store)
        before = sys.gettrace()
        sys.settrace(trace)
        try:
            with contextlib.suppress(KeyboardInterrupt):
                act()
        finally:
            sys.settrace(before)
        again = threading.Thread(target=act, daemon=True)
        again.start()
        again.join(30)
        assert not again.is_alive()


WRITES: dict[str, Callable[[jjq.Store, int], object]] = {
    "catalog": lambda store, n: store.create_subscriber("t", f"s{n}"),
    "push": lambda store, n: store.topic("t").push(b"value"),
    "writer": lambda store, n: store.topic("t").push_table(pa.table({"value": [b"v"]}), writer_id="w", batch_id=n),
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.slow
def test_interrupt_at_any_function_entry_leaves_no_file_locked(write: str, tmp_path: Path) -> None:
    def at_call(number: int) -> Callable[[FrameType, str, Any], Any]:
        left = itertools.count(number, -1)

        def trace(frame: FrameType, event: str, _: Any) -> Any:
            if is_jjq(frame) and next(left) == 0:
                raise KeyboardInterrupt

        return trace

    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t")
        topic.push(b"first")
        locks = [files.open_rw(path) for path in (tmp_path / "catalog.lock", topic.directory(0) / "lock")]
        numbers = itertools.count()
        while traced(lambda: WRITES[write](store, n), at_call(n := next(numbers))):
            for fd in locks:
                assert files.lock(fd, wait=False), n
                files.set_lock(fd, files.UNLOCK)
        assert n > 10
        for fd in locks:
            files.close(fd)


@pytest.mark.slow
def test_interrupt_while_reopening_the_catalog_leaves_it_usable(tmp_path: Path) -> None:
    def at_line(number: int) -> Callable[[FrameType, str, Any], Any]:
        left = itertools.count(number, -1)

        def trace(frame: FrameType, event: str, _: Any) -> Any:
            if event == "line" and next(left) == 0:
                raise KeyboardInterrupt
            return trace if frame.f_code.co_filename in (sqlite.__file__, contextlib.__file__) else None

        return trace

    with jjq.open(tmp_path, maintenance=False) as store:
        driver, numbers = store.context.catalog.driver, itertools.count()
        assert isinstance(driver, sqlite.SqliteDriver)
        driver.before_fork()
        with warnings.catch_warnings():
            # A connection opened just before the interrupt is closed with the traceback, and Python 3.13 warns about
            # it.
            warnings.simplefilter("ignore", ResourceWarning)
            while traced(lambda: len(store.topics()), at_line(n := next(numbers))):
                assert store.topics() == []
                driver.before_fork()  # as at each fork
            gc.collect()
        assert n > 30


def test_interrupt_at_the_end_of_a_statement_leaves_no_lock_held_by_its_traceback(tmp_path: Path) -> None:
    leaves = contextlib._GeneratorContextManager.__exit__.__code__

    def at_exit(number: int) -> Callable[[FrameType, str, Any], Any]:
        left = itertools.count(number, -1)

        def trace(frame: FrameType, event: str, _: Any) -> Any:
            if (
                frame.f_code is leaves
                and frame.f_back
                and "sqlite" in frame.f_back.f_code.co_filename
                and next(left) == 0
            ):
                raise KeyboardInterrupt

        return trace

    with jjq.open(tmp_path, maintenance=False) as store:
        lock, held = files.open_rw(tmp_path / "catalog.lock"), []
        values = {"writer_id": "w", "batch_id": 1, "run": "r"}

        def run() -> None:
            try:
                store.context.catalog.driver.run("claim_writer_batch", durable=True, **values)
            except KeyboardInterrupt as error:
                held.append(error)
                raise

        while traced(run, at_exit(len(held))):
            assert files.lock(lock, wait=False)
            files.set_lock(lock, files.UNLOCK)
        assert held
        files.close(lock)


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="inotify is Linux's")
@pytest.mark.parametrize("led", [True, False], ids=["leads", "follows"])
def test_kernel_notifications_are_still_read_after_an_interrupt(
    led: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notification, "_watcher", None)  # a new watcher, which no other test's thread reads
    bell = tmp_path / "bell"
    bell.touch()
    listener = Listener(lambda: [bell])
    assert wait_for_records(lambda _: None, 0.001, listener) is None
    watcher = notification._get_watcher()
    assert watcher is not None
    interrupted = 0
    for code, line in places(notification._Watcher._hand_over_reading):
        other = None if led else object()
        watcher._reader_token = other
        interrupted += is_interrupted(lambda: wait_for_records(lambda _: None, 0.001, listener), code, line)
        assert watcher._reader_token is other
        assert not watcher._waiters
        watcher._reader_token = None
    assert interrupted >= 3
