"""Recovery from a failed fsync after which the kernel drops the unwritten pages."""

import contextlib
import os
import shutil
import sys
from pathlib import Path

import pytest

import jjq
from jjq.errors import DamagedSegment, DataLoss, JjqError, StoreError
from jjq.format.codec import CLOSE, CLOSE_REASONS
from jjq.format.stream import last_entry
from jjq.system import files
from tests.crash.checks import Partition, State, contents, open_alone, rows_of
from tests.crash.scenarios import SCENARIOS, SYNC_MODES, Scenario, make
from tests.support.crashes import elsewhere
from tests.support.disk_faults import CHANGES, Counting, Disk, Failing, Operation, Syncs, lose
from tests.support.stores import assert_intact, roll


def attempt(scenario: Scenario, store: jjq.Store) -> JjqError | None:
    try:
        scenario.act(store)
    except JjqError as error:
        return error
    return None


@pytest.mark.sampled(11, fast=3)
@pytest.mark.parametrize("for_good", [False, True], ids=["once", "until mended"])
@pytest.mark.parametrize("sync", SYNC_MODES)
@pytest.mark.parametrize("scenario", SCENARIOS, ids=str)
def test_data_lost_by_a_failed_sync_is_never_trusted(
    scenario: Scenario, sync: str, for_good: bool, place: Path
) -> None:
    template = place / "template"
    with Syncs() as syncs:
        make(template, sync)
        with open_alone(template) as store:
            scenario.prepare(store)
            before = contents(store)
    kinds = CHANGES if for_good else ["sync"]
    shutil.copytree(template, place / "done")
    with open_alone(place / "done") as store:
        with Counting(kinds) as counting:
            scenario.act(store)
        after = contents(store)
    for number, operation in enumerate(counting.seen, 1):
        if operation.kind != "sync" or operation.path.suffix not in (".arrows", ".arrow"):
            continue
        path = place / str(number)
        shutil.copytree(template, path)
        with open_alone(path) as store, open_alone(path) as other:
            contents(other)
            with Failing(number, kinds, for_good=for_good, synced=syncs.synced) as failing:
                error = attempt(scenario, store)
            assert failing.failed is not None
            assert error is None or type(error) is StoreError
            check_mended(sync, before, after, store, other)
        shutil.rmtree(path)


def check_mended(sync: str, before: State, after: State, store: jjq.Store, other: jjq.Store) -> None:
    """No reader sees a wrong row, and the next push recovers the log. Durable records remain, and the rest are reported
    as lost.
    """
    for topic in store.topics():
        for partition in range(topic.partitions):
            had, will = (state.get(topic.name, {"rows": {}})["rows"].get(partition) for state in (before, after))
            allowed = [each for each in (had, will) if each is not None]
            lost = []
            if sync != "always" and had is not None:
                lost = [(had[0], had[1][:count]) for count in range(len(had[1]))]
            views = [view.topic(topic.name) for view in (other, store)]
            for view in views:
                check_intact(view, partition, [*allowed, *lost])
            topic.push(b"next" if topic.schema is None else {"n": -1}, partition=partition)
            start, rows = rows_of(topic, partition)
            assert (start, rows[:-1]) in [*allowed, *lost]
            for view in views:
                assert rows_of(view, partition) == (start, rows)
            if (start, rows[:-1]) not in allowed:
                assert had is not None
                topic.push_many([b"" if topic.schema is None else {"n": 0}] * len(had[1]), partition=partition)
                with pytest.raises(DataLoss):
                    topic.plan(partition, start, start + len(had[1]), lineage=0)


def check_intact(topic: jjq.Topic, partition: int, allowed: list[Partition]) -> None:
    """A partition reads as one of `allowed`, or reports damage."""
    try:
        found = rows_of(topic, partition)
    except DamagedSegment:
        return
    assert found in allowed


@pytest.mark.parametrize(("sync", "size"), [("always", 200_000), ("none", 2 << 20)])
def test_error_when_starting_writeback_counts_as_a_failed_sync(sync: str, size: int, place: Path) -> None:
    """The kernel reports the error only once, so the following sync may succeed."""
    with open_alone(place / "store") as store, open_alone(place / "store") as other:
        topic = store.create_topic("t", sync=sync)
        topic.push(b"before")
        store.context.logs[topic.id, 0].sync()
        if sync == "none":
            topic.push(b"unsynced")
        assert rows_of(other.topic("t"), 0)[1][0][-1] == b"before"
        with Failing(1, ["writeback"]) as failing, pytest.raises(StoreError, match="Input/output error"):
            topic.push_many([bytes(size // 2)] * 2)
        assert failing.failed is not None
        (index,) = topic.directory(0).glob("*.index")
        entry = last_entry(index)
        assert entry is not None
        assert (entry.kind, entry.rows, entry.end) == (CLOSE, CLOSE_REASONS.index("failed"), 1)
        assert other.topic("t").push(b"next").offset == 1
        for view in (store, other):
            assert [row[-1] for row in rows_of(view.topic("t"), 0)[1]] == [b"before", b"next"]
        assert [each.state for each in topic.segments()] == ["rolled", "active"]
        assert_intact(store)


class LosingIndex(Syncs):
    """The next `failures` syncs of the index file fail, and lose what was written since its last sync."""

    index, failures = None, 0

    def step(self, operation: Operation) -> None:
        if operation.kind == "sync" and operation.path == self.index and self.failures:
            self.failures -= 1
            lose(operation.path, self.synced.get(operation.path.name, b""))
            raise self.failure(operation)


@pytest.mark.parametrize("failures", [1, 2])
@pytest.mark.parametrize("sync", SYNC_MODES)
def test_failed_sync_of_an_index_at_its_close_loses_no_record(sync: str, failures: int, place: Path) -> None:
    values = [b"%d" % n for n in range(5)]
    with LosingIndex() as disk, open_alone(place / "store") as store:
        topic = store.create_topic("t", sync=sync, sync_interval_ms=3_600_000)
        for value in values:
            topic.push(value)
        (disk.index,) = topic.directory(0).glob("*.index")
        disk.failures = failures
        for _ in range(failures):
            with pytest.raises(StoreError):
                roll(store, "t")
        assert topic.push(b"next").offset == 5
        assert disk.synced[disk.index.name] == disk.index.read_bytes()
    with open_alone(place / "store") as store:
        assert [row[-1] for row in rows_of(store.topic("t"), 0)[1]] == [*values, b"next"]
        assert_intact(store)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux is asked to begin")
def test_error_when_starting_writeback_is_raised() -> None:
    with pytest.raises(OSError, match="Bad file descriptor"):
        files.begin_writing(-1, 0, 1)
    ours, theirs = os.pipe()
    files.begin_writing(theirs, 0, 1)  # pipes do not support the call
    os.close(ours)
    os.close(theirs)


class LosingAll(Disk):
    """Data syncs fail and lose their data, and the index has room for only `part` of an entry."""

    def __init__(self, synced: dict[str, bytes], part: int) -> None:
        super().__init__()
        self.synced, self.part = synced, part

    def step(self, operation: Operation) -> None:
        if operation.kind == "sync" and operation.path.suffix == ".arrows":
            lose(operation.path, self.synced[operation.path.name])
            raise self.failure(operation)

    def bytes_allowed(self, operation: Operation) -> int:
        return self.part if operation.path.suffix == ".index" else len(operation.data)


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("part", [0, 1, 79])
@pytest.mark.parametrize("sync", ["interval", "none"])
def test_other_processes_learn_of_a_failed_sync_on_a_full_disk(sync: str, part: int, place: Path) -> None:
    with Syncs() as syncs, open_alone(place / "store") as store:
        topic = store.create_topic("t", sync=sync, sync_interval_ms=3_600_000)
        topic.push_many([b"synced"] * 3)
        store.context.logs[topic.id, 0].sync()
    with open_alone(place / "store") as store:
        topic = store.topic("t")
        topic.push_many([b"lost"] * 5)  # this process has the file open, and has not seen its sync fail

        def fails() -> None:
            with open_alone(place / "store") as child, LosingAll(syncs.synced, part):
                log = child.context.logs[topic.id, 0]
                with pytest.raises(StoreError):
                    log.sync()

        elsewhere(fails)
        assert topic.push(b"next").offset == 3
        store.context.logs[topic.id, 0].sync()
        for view in (store, place / "store"):
            with open_alone(view) if isinstance(view, Path) else contextlib.nullcontext(view) as each:
                assert [row[-1] for row in rows_of(each.topic("t"), 0)[1]] == [*[b"synced"] * 3, b"next"]
                with pytest.raises(DataLoss):
                    each.topic("t").plan(0, 3, 8, lineage=0)
        assert_intact(store)


@pytest.mark.slow
@pytest.mark.parametrize("part", [0, 1, 79])
def test_failed_sync_marker_stays_until_there_is_room_to_close_the_file(part: int, place: Path) -> None:
    with Syncs() as syncs, open_alone(place / "store") as store:
        topic = store.create_topic("t", sync="interval", sync_interval_ms=3_600_000)
        topic.push_many([b"synced"] * 3)
        log = store.context.logs[topic.id, 0]
        log.sync()
        topic.push_many([b"lost"] * 5)

        def fails() -> None:
            with open_alone(place / "store") as child, LosingAll(syncs.synced, part):
                for _ in range(2):
                    with pytest.raises(StoreError):
                        child.context.logs[topic.id, 0].sync()

        for _ in range(2):
            elsewhere(fails)
        assert topic.push(b"next").offset == 3
        assert_intact(store)
