"""Writes fail cleanly on a full disk and succeed once space is freed."""

import contextlib
import errno
import itertools
import os
import resource
import shutil
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from jjq.errors import JjqError, StoreError
from jjq.recovery import repair
from tests.crash.checks import contents, open_alone
from tests.crash.scenarios import SCENARIOS, Scenario, make
from tests.support.crashes import copy_store, elsewhere
from tests.support.disk_faults import Failing, Filling, Operation
from tests.support.messages import mentioning
from tests.support.small_disks import small_disk
from tests.support.stores import assert_intact
from tests.support.tiers import sample

__all__ = ["small_disk"]

ROOMS = 12  # number of free-space levels to try


@pytest.mark.slow
@pytest.mark.sampled(11)
@pytest.mark.parametrize("sync", ["always", "none"])
@pytest.mark.parametrize("scenario", SCENARIOS, ids=str)
def test_operation_on_a_full_disk_is_atomic(scenario: Scenario, sync: str, place: Path) -> None:
    template = place / "template"
    make(template, sync)
    with open_alone(template) as store:
        scenario.prepare(store)
        before = contents(store)
    with open_alone(copy_store(template, place / "done")) as store, Filling(1 << 40) as roomy:
        scenario.act(store)
        after = contents(store)
    needed = (1 << 40) - roomy.room
    for room in sample(sorted({*range(0, needed, max(1, needed // ROOMS)), needed - 1, needed}), 5):
        path = copy_store(template, place / str(room))
        with open_alone(path) as store, open_alone(path) as other, Filling(room) as disk:
            contents(other)
            error = attempt(scenario, store)
            assert (error is not None) == (disk.refused > 0)
            state = contents(other)
            if error is None:
                assert state == after
            else:
                assert type(error) is StoreError
                assert "space" in str(error)
                assert state in (before, after) or scenario.pieces
                # The disk is still full, so the operation fails again and reads still work.
                assert attempt(scenario, other) is not None
                assert contents(store) == contents(other)
            disk.free()
            state = contents(other)
            if state == before:
                scenario.act(store)
                state = contents(other)
                assert state == after
            for each in (store, other):
                for topic in each.topics():
                    topic.push(b"more" if topic.schema is None else {"n": 0}, partition=0)
            assert contents(store) == contents(other)
            assert_intact(store)
        shutil.rmtree(path)


def attempt(scenario: Scenario, store: jjq.Store) -> JjqError | None:
    try:
        scenario.act(store)
    except JjqError as error:
        return error
    return None


@pytest.mark.sampled(1)
@pytest.mark.slow
def test_real_full_disk_recovers_when_space_is_freed(small_disk: Path) -> None:
    """Fills the disk with several kinds of push, then removes an unrelated file and old records."""
    path, ballast = small_disk / "store", small_disk / "ballast"
    acknowledged: list[bytes] = []
    values = (b"%d " % i + os.urandom(i * 997 % 20_000) for i in itertools.count())
    with open_alone(path) as store:
        topic = store.create_topic("t", segment_bytes=100_000)
        for kind in range(3):
            ballast.write_bytes(bytes(500_000))
            full = None
            while full is None:
                try:
                    acknowledged += push_one(topic, [next(values) for _ in range(kind + 1)], kind)
                except StoreError as error:
                    full = error
            assert "space" in str(full)
            with open_alone(path) as other:
                for each in (store, other):
                    with pytest.raises(StoreError, match="space"):  # compaction may first make room for a few more
                        acknowledged.extend(pushed_until_full(each.topic("t"), 24_000))
            assert values_in(path) == acknowledged
            ballast.unlink()
            acknowledged += push_one(topic, [next(values) for _ in range(kind + 1)], kind)
            assert values_in(path) == acknowledged
            store.alter_topic("t", retention_bytes=1)
            assert store.maintain(grace_us=0).expired > 0
            store.alter_topic("t", retention_bytes=None)
            (left,) = topic.offsets()
            acknowledged = acknowledged[len(acknowledged) - (left.end - left.start) :]
            assert values_in(path) == acknowledged
        assert_intact(store)


@pytest.mark.slow
def test_retention_and_deletion_work_once_records_have_filled_the_disk(small_disk: Path) -> None:
    path = small_disk / "store"
    with open_alone(path) as store:
        topic = store.create_topic("t", segment_bytes=100_000)
        store.create_topic("other").push(b"stays")
        acknowledged: list[bytes] = []
        for size in (20_000, 1000):  # the second pass fills the remaining space
            with pytest.raises(StoreError, match="space"):
                acknowledged.extend(pushed_until_full(topic, size))
        assert values_in(path) == acknowledged
        store.alter_topic("t", retention_bytes=300_000)
        assert store.maintain().expired > 0
        (left,) = topic.offsets()
        assert values_in(path) == acknowledged[left.start :]
        store.delete_topic("other")
        topic.empty()
        assert topic.push(b"goes in").offset == left.end
        assert_intact(store)


def pushed_until_full(topic: jjq.Topic, size: int) -> Iterator[bytes]:
    while True:
        yield from push_one(topic, [os.urandom(size)], 0)


def push_one(topic: jjq.Topic, values: list[bytes], kind: int) -> list[bytes]:
    if kind == 2:
        topic.push_table(pa.table({"value": values}))
    elif kind == 1:
        topic.push_many(values)
    else:
        topic.push(values[0])
        return values[:1]
    return values


def values_in(path: Path) -> list[bytes]:
    with open_alone(path) as store:
        values: list[bytes] = store.topic("t").read().read_all()["value"].to_pylist()
    return values


class Ending(Filling):
    """A disk that limits the length of stream files."""

    def __init__(self, length: int) -> None:
        super().__init__(0)
        self.length = length

    def step(self, operation: Operation) -> None:
        pass

    def bytes_allowed(self, operation: Operation) -> int:
        if operation.path.suffix != ".arrows":
            return len(operation.data)
        return min(len(operation.data), max(0, self.length - operation.position))


@pytest.mark.parametrize("many", [1, 3])
def test_push_that_fits_succeeds_even_if_preallocation_fails(many: int, tmp_path: Path) -> None:
    """Preallocation is only an optimisation."""
    values = [b"x"] * many
    with open_alone(tmp_path) as store:
        topic = store.create_topic("t")
        push_one(topic, values, kind=many > 1)
        [before] = topic.segments()
        push_one(topic, values, kind=many > 1)
        [after] = topic.segments()
        assert after.path is not None
        room = os.stat(after.path).st_size + 10 * (after.bytes - before.bytes)
        fits = 1 + (room - before.bytes) // (after.bytes - before.bytes)
        with Ending(room):
            for _ in range(fits - 2):
                push_one(topic, values, kind=many > 1)
            with pytest.raises(StoreError, match="space"):
                push_one(topic, values, kind=many > 1)
        assert topic.offsets()[0].end == fits * many
        push_one(topic, values, kind=many > 1)
        assert_intact(store)


def test_opening_a_catalog_on_a_full_disk_reports_it_and_repair_does_not_rebuild(place: Path) -> None:
    path = place / "store"
    make(path, "always")

    def without_room() -> None:
        resource.setrlimit(resource.RLIMIT_FSIZE, (16 << 10, resource.RLIM_INFINITY))
        for use in (open_alone, repair):
            with pytest.raises(StoreError, match=mentioning("catalog.db", "database or disk is full", "space")):
                use(path)

    elsewhere(without_room)
    assert_intact(path)


@pytest.mark.slow
def test_stage_on_a_full_disk_returns_no_files_with_duplicate_or_missing_rows(place: Path) -> None:
    # Large inputs are flushed before the stage ends.
    rows = pa.table({"value": [b"%d" % n + b"x" * 1000 for n in range(9000)]})
    with open_alone(place / "store") as store:
        topic = store.create_topic("t")
        for kind in ("write", "sync"):
            for number in itertools.count(1):
                stage, staged = store.stage(), None
                with contextlib.suppress(StoreError), Failing(number, [kind], code=errno.ENOSPC):
                    stage.write(topic, rows)
                    staged = stage.finish()
                if staged is not None:
                    store.commit(staged)
                    break
                with pytest.raises(jjq.InvalidArgument):
                    stage.write(topic, rows)
                with pytest.raises(jjq.InvalidArgument):
                    stage.finish()
            assert number > 1
        assert topic.read().read_all()["value"].to_pylist() == 2 * rows["value"].to_pylist()
        assert_intact(store)


@pytest.mark.parametrize("kind", ["write", "sync", "sync_dir"])
def test_stage_on_a_full_disk_leaves_no_file(kind: str, place: Path) -> None:
    """Otherwise the disk would stay full for as long as a staged file is kept for its commit."""
    rows = pa.table({"value": [b"%d" % n + b"x" * 1000 for n in range(5000)]})
    with open_alone(place / "store") as store:
        directory = store.create_topic("t").directory(0)
        before = sorted(directory.iterdir())
        for number in itertools.count(1):
            staged: list[jjq.StagedFile] = []
            with contextlib.suppress(StoreError), Failing(number, [kind], code=errno.ENOSPC), store.stage() as stage:
                stage.write("t", rows)
                staged = stage.finish()
            store.discard(staged)
            assert sorted(directory.iterdir()) == before, number
            if staged:
                break
        assert number > 1
