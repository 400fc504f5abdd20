"""An operation waits for a few rounds of syncs, however many partitions it has."""

import contextlib
import errno
import itertools
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from jjq.directory.log import multi_partition, partition, rolling, rounds
from jjq.format.requests import Append
from jjq.format.sequences import ProducerSequence
from jjq.system import descriptors, files, platform, syncs
from tests.support.signals import Interrupting
from tests.support.stores import open_files_under
from tests.support.sync_rounds import connected, failing_sync, linux, open_file_limit, store, waits

__all__ = ["store", "waits"]

KEYS = [b"%d" % number for number in range(1000)]
TABLE = pa.table({"key": KEYS, "value": KEYS})
BATCHES = itertools.count()


def counted(waits, action, *arguments, **options):
    waits.clear()
    action(*arguments, **options)
    return len(waits)


def push(topic, value=None):
    return topic.push_many(KEYS if value is None else [value] * len(KEYS), keys=KEYS)


def commit(topic):
    topic.push_many(KEYS, keys=KEYS, atomic=True) if topic.partitions > 1 else topic.push_table(
        TABLE.select(["value"]), writer_id="w", batch_id=next(BATCHES)
    )


def values(topic):
    return topic.read().read_all()["value"].to_pylist()


def ends(topic):
    return [each.end for each in topic.offsets()]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("partitions", [1, 100])
def test_rounds_of_pushes_commits_and_topic_changes(store, waits, partitions):
    topic = store.create_topic("t", partitions=partitions)
    steps = [push, push, commit, commit, push]
    assert [counted(waits, step, topic) for step in steps] == [3, 1, 4, 3, 3]
    assert sorted(values(topic)) == sorted(KEYS * 5)
    assert counted(waits, store.alter_topic, "t", segment_bytes=1 << 20) == 6
    push(topic)
    assert counted(waits, store.delete_topic, "t") == 5


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [1, 100])
def test_rounds_of_rolling_and_compaction(store, waits, partitions):
    topic = store.create_topic("t", partitions=partitions)
    push(topic)
    store.maintain()
    assert counted(waits, store.context.storage.appender.roll, topic.row, 1 << 60) == 3
    assert counted(waits, store.maintain) == 4
    assert len(list(Path(store.context.location).glob("topics/*/*/*.arrow"))) == partitions
    assert sorted(values(topic)) == sorted(KEYS)


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [1, 100])
def test_rounds_of_an_idempotent_producer(store, waits, partitions):
    topic = store.create_topic("t", partitions=partitions)

    def produce(sequence):
        requests = [
            Append(topic.schema_version, [None], [b"v"], sequenced=ProducerSequence(7, 0, sequence))
            for _ in ends(topic)
        ]
        store.context.storage.appender.append(topic.id, list(enumerate(requests)), 0)

    assert [counted(waits, produce, sequence) for sequence in (0, 1, 1)] == [4, 1, 0]
    assert counted(waits, commit, topic) == 5
    assert (counted(waits, produce, 1), sum(ends(topic))) == (2, 2 * partitions + len(KEYS))


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [1, 100])
def test_rounds_of_an_interval_topic(tmp_path, waits, partitions):
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t", partitions=partitions, sync="interval", sync_interval_ms=60_000)
        assert [counted(waits, step, topic) for step in (push, push, commit, push)] == [2, 0, 5, 2]
        assert counted(waits, store.context.storage.appender._syncer.stop) == 1


@pytest.mark.slow
def test_a_push_through_a_broker_takes_one_round(store, waits):
    push(store.create_topic("t", partitions=100))
    with connected(store) as client:
        assert counted(waits, push, client.topic("t")) == 1
    assert sorted(values(store.topic("t"))) == sorted(KEYS * 2)


def test_syncs_overlap_and_nothing_is_visible_before_them(store, monkeypatch):
    push(topic := store.create_topic("t", partitions=24))
    seen = []
    with jjq.open(store.context.location, maintenance=False) as other:
        all_syncing = threading.Barrier(24, lambda: seen.append(sum(ends(other.topic("t")))), timeout=30)
        with monkeypatch.context() as patch:
            patch.setattr(files, "datasync", lambda _: all_syncing.wait())
            push(topic)
    assert (seen, sum(ends(topic))) == ([1000], 2000)


@pytest.mark.slow
@linux
@pytest.mark.parametrize("is_remote", [False, True])
def test_a_push_reports_the_partition_whose_sync_failed(store, is_remote):
    first = push(store.create_topic("t", partitions=8))
    with connected(store) if is_remote else contextlib.nullcontext(store) as writer:
        topic = writer.topic("t")
        with failing_sync(topic, 3, ".arrows") as synced, pytest.raises(jjq.StoreError) as raised:
            push(topic)
        error = raised.value
        assert (error.outcome, len(synced)) == ("partial", 1)
        assert [each.partition for each in error.written] == [0, 1, 2, 4, 5, 6, 7]
        assert ends(topic) == [each.end * (1 if each.partition == 3 else 2) for each in first.ranges]
        rest = [KEYS[index] for index in error.details["unwritten"]]
        topic.push_many(rest, keys=rest)
        assert sorted(values(topic)) == sorted(KEYS * 2)


@pytest.mark.slow
@linux
@pytest.mark.parametrize("suffix", [".arrow", ".index"])
def test_a_commit_writes_nothing_if_one_sync_fails(store, suffix):
    push(topic := store.create_topic("t", partitions=8))
    with failing_sync(topic, 3, suffix), pytest.raises(jjq.StoreError):
        commit(topic)
    assert sum(ends(topic)) == 1000
    commit(topic)
    assert sorted(values(topic)) == sorted(KEYS * 2)


@linux
def test_a_failed_background_sync_discards_only_its_partition(store):
    topic = store.create_topic("t", partitions=8, sync="interval", sync_interval_ms=60_000)
    first = push(topic)
    with failing_sync(topic, 3, ".arrows") as synced:
        store.context.storage.appender._syncer.stop()
    assert len(synced) == 1
    assert ends(topic) == [0 if each.partition == 3 else each.end for each in first.ranges]


@linux
def test_compaction_keeps_its_inputs_if_one_sync_fails(store):
    push(topic := store.create_topic("t", partitions=8))
    store.context.storage.appender.roll(topic.row, 1 << 60)
    with failing_sync(topic, 3, ".arrow"):
        report = store.maintain()
    assert (report.compacted, len(report.errors)) == (0, 1)
    assert (store.maintain().compacted, sorted(values(topic))) == (8, sorted(KEYS))


def test_a_failed_sync_is_not_lost_in_an_interrupt(monkeypatch):
    began, failures = threading.Event(), []

    def datasync(fd):
        if fd == 1:
            assert began.wait(30)
            raise KeyboardInterrupt
        began.set()
        time.sleep(0.05)  # still running when the caller is interrupted
        raise OSError(errno.EIO, "failed")

    def steps(fd):
        try:
            yield [fd]
        except OSError:
            failures.append(fd)
            raise

    monkeypatch.setattr(platform, "FLUSHES_SEPARATELY", False)
    monkeypatch.setattr(files, "datasync", datasync)
    with pytest.raises(KeyboardInterrupt):
        rounds.run_together({fd: steps(fd) for fd in (1, 2)})
    assert failures == [2]


@pytest.mark.exhaustive
@pytest.mark.parametrize("stride", [23, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("after_commit", [False, True])
def test_an_interrupted_push_leaves_no_lock_and_no_part_twice(store, after_commit, stride):
    topic = store.create_topic("t", partitions=2)
    sources = {each.__file__ for each in (partition, rolling, rounds, multi_partition, syncs, descriptors)}
    keys, locks = KEYS[:8], [store.context.logs[topic.id, number].directory / "lock" for number in range(2)]
    topic.push_many(keys, keys=keys)
    for number in itertools.count(1, stride):
        if after_commit:
            topic.push_many(keys, keys=keys, atomic=True)
        before = ends(topic)
        is_met = Interrupting(number, sources).is_met(lambda: topic.push_many(keys, keys=keys))
        for path in locks:
            with path.open() as file:
                assert files.lock(file.fileno(), wait=False), number
        after = ends(topic)
        for each in topic.push_many(keys, keys=keys).ranges:
            assert each.start == after[each.partition]
            assert each.start - before[each.partition] in {0 if is_met else None, each.end - each.start}
        if not is_met:
            break
    assert number > 100
    assert len(values(topic)) == sum(ends(topic))


@pytest.mark.slow
def test_threads_share_the_rounds_of_wide_pushes(store):
    topic = store.create_topic("t", partitions=8)

    def run(number):
        return [(b"%d" % number, push(topic, b"%d" % number)) for _ in range(5)]

    with ThreadPoolExecutor(6) as pool:
        results = [each for own in pool.map(run, range(6)) for each in own]
    stored = [topic.read(partitions=[number]).read_all()["value"].to_pylist() for number in range(8)]
    for value, positions in results:
        assert all(set(stored[each.partition][each.start : each.end]) == {value} for each in positions.ranges)
    assert sum(ends(topic)) == 30_000


def test_a_push_is_routed_again_if_partitions_were_added(store):
    push(topic := store.create_topic("t", partitions=2))
    with jjq.open(store.context.location, maintenance=False) as other:
        other.alter_topic("t", partitions=4)
    assert [each.partition for each in push(topic).ranges] == [0, 1, 2, 3]
    assert sum(ends(topic)) == 2000


@pytest.mark.slow
@linux
def test_wide_writes_stay_within_a_low_limit_on_open_files(store, monkeypatch):
    topic = store.create_topic("t", partitions=100)
    monkeypatch.setattr(platform, "open_file_limit", lambda: 160)  # the pools must not count other tests' files
    with open_file_limit(len(os.listdir("/proc/self/fd")) + 160):
        for step in (push, commit, push):
            step(topic)
        assert len(open_files_under(Path(store.context.location))) < 80
    assert sum(ends(topic)) == 3000


def test_macos_flushes_each_device_once(tmp_path, monkeypatch):
    paths, calls = [tmp_path / name for name in "abc"], []
    for path in paths:
        path.touch()
    monkeypatch.setattr(platform, "FLUSHES_SEPARATELY", True)
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("fsync"))
    monkeypatch.setattr(files, "datasync", lambda _: calls.append("flush"))
    syncs.sync_all([*paths, syncs.Directory(tmp_path)])
    assert calls == ["fsync"] * 4 + ["flush"]
    monkeypatch.setattr(files, "datasync", lambda _: os.close(-1))
    syncs.run_round(failed := [syncs.Sync(path) for path in paths])
    assert [each.error.errno for each in failed] == [errno.EBADF] * 3


WRITER = """
import atexit, os, sys, threading, jjq
from jjq.system import files
store = jjq.open(sys.argv[1], maintenance=False)
topic, keys = store.topic("t"), [b"%d" % number for number in range(1000)]
def push():
    topic.push_many(keys, keys=keys)
push()
"""
FORK = """
if not (child := os.fork()):
    all_syncing = threading.Barrier(8, timeout=30)  # the child needs threads of its own
    files.datasync = lambda fd: all_syncing.wait()
    push()
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
"""
NO_THREADS = """
import _thread
from jjq.system import syncs
def refuse(*_):
    raise RuntimeError("can't create new thread at interpreter shutdown")
_thread.start_new_thread, syncs._pool = refuse, syncs._Pool()
push()
"""


@pytest.mark.slow
@pytest.mark.sampled(1)
@linux
@pytest.mark.parametrize("ending", [FORK, "atexit.register(push)", NO_THREADS], ids=["fork", "exit", "no threads"])
def test_a_wide_push_completes_after_a_fork_and_at_exit(store, ending):
    topic = store.create_topic("t", partitions=8)
    subprocess.run([sys.executable, "-c", WRITER + ending, store.context.location], check=True, timeout=60)
    assert sum(ends(topic)) == 2000


@pytest.mark.slow
@linux
@pytest.mark.parametrize("written", [(), (0, 2), (0, 1, 2, 3)])
def test_a_restarted_broker_writes_only_the_missing_parts(store, monkeypatch, written):
    """The first attempt writes some parts, and its reply and session are lost."""
    from pyarrow import flight

    from jjq.client.log import AppendStreams
    from jjq.server.flight.sessions import FlightSessions

    topic = store.create_topic("t", partitions=4)
    send, once, attempts = AppendStreams._send, FlightSessions.run_once, []

    def lose_reply(*arguments):
        attempts.append(None)
        if len(attempts) > 1:
            return send(*arguments)
        with contextlib.ExitStack() as stack, contextlib.suppress(flight.FlightServerError):
            for number in {0, 1, 2, 3}.difference(written):
                stack.enter_context(failing_sync(topic, number, ".arrows"))
            send(*arguments)
        raise flight.FlightUnavailableError("lost")

    def forgetful(sessions, session, about, act, instead=None):
        return instead() if about.get("again") else once(sessions, session, about, act, instead)

    with connected(store) as client:
        first = push(client.topic("t"))
        monkeypatch.setattr(AppendStreams, "_send", lose_reply)
        monkeypatch.setattr(FlightSessions, "run_once", forgetful)
        second = push(client.topic("t"))
    assert len(attempts) == 2
    assert [(each.start, each.end) for each in second.ranges] == [(each.end, 2 * each.end) for each in first.ranges]
    assert sorted(values(topic)) == sorted(KEYS * 2)
