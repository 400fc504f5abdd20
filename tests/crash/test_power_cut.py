"""Recovery from a power cut at every point of a workload.

With `sync="always"` every acknowledged record survives; other modes keep a prefix that includes everything synced.
Committed batches are atomic and survive once acknowledged. Reused offsets are detected.
"""

import hashlib
import shutil
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jjq
from jjq.errors import DataLoss
from jjq.recovery import repair
from jjq.system import files
from tests.crash.checks import State, contents, open_alone, rows_of
from tests.crash.powercut import Chance, Event, KeepAll, Recorder, Some, Zeros, after_power_cut, make
from tests.crash.scenarios import SCHEMA, SYNC_MODES
from tests.support.disk_faults import Operation
from tests.support.stores import assert_intact, roll
from tests.support.tiers import by_soak, sample

Step = tuple[str, Callable[[jjq.Store], object]]


def _link(batch: int, topics: str) -> Callable[[jjq.Store], object]:
    def act(store: jjq.Store) -> object:
        with store.stage() as stage:
            for name in topics:
                rows = range(10 * batch, 10 * batch + 6)
                table = pa.table(
                    {"value": [b"linked %d" % i for i in rows]}
                    if name == "t"
                    else {"n": pa.array(rows, pa.int64()), "s": [f"linked {i}" for i in rows]}
                )
                keys = pa.array([b"%d" % i for i in rows], pa.binary())
                stage.write(name, table, keys=keys)
            return store.commit(stage.finish(), writer_id="stream", batch_id=batch, query_id="q")

    return act


def _sync(store: jjq.Store) -> None:
    for topic in store.topics():
        for partition in range(topic.partitions):
            store.context.logs[topic.id, partition].sync()


def _pop(store: jjq.Store) -> list[jjq.Record]:
    with store.subscriber("reader") as subscriber:
        return [subscriber.pop()]


def _poll(store: jjq.Store) -> list[jjq.Record]:
    with store.subscriber("reader") as subscriber:
        records = subscriber.poll(4)
        subscriber.commit()
        return records


def history(sync: str) -> list[Step]:
    settings = {"sync": sync, "sync_interval_ms": 3_600_000, "segment_rows": 5}
    plain = lambda store: store.topic("t")  # noqa: E731
    return [
        ("create t", lambda store: store.create_topic("t", partitions=2, **settings)),
        ("create s", lambda store: store.create_topic("s", partitions=1, schema=SCHEMA, **settings)),
        ("push", lambda store: plain(store).push(b"first", partition=0)),
        ("subscribe", lambda store: store.create_subscriber("t", "reader", start="earliest")),
        ("pop", _pop),
        ("push", lambda store: plain(store).push(b"second" * 200, key=b"k", partition=0)),
        ("push_many", lambda store: plain(store).push_many([b"%d" % i * 90 for i in range(3)], partition=0)),
        ("push that rolls", lambda store: plain(store).push(b"rolls", partition=0)),
        ("push_table", lambda store: store.topic("s").push_table(pa.table({"n": [1, 2, 3]}))),
        ("sync", _sync),
        ("push", lambda store: plain(store).push(b"other partition", partition=1)),
        ("link", _link(1, "t")),
        ("push after a link", lambda store: plain(store).push(b"after", partition=0)),
        ("poll", _poll),
        ("push", lambda store: plain(store).push(b"after, too", partition=0)),
        ("pop", _pop),
        ("link to both", _link(2, "ts")),
        ("push rows", lambda store: store.topic("s").push({"n": 5, "s": "row"})),
        ("alter", lambda store: store.alter_topic("s", add_columns=pa.schema([("x", pa.int64())]))),
        ("push wider rows", lambda store: store.topic("s").push_many([{"n": 6, "x": 1}, {"x": 2}])),
        ("create u", lambda store: store.create_topic("u", retention=timedelta(days=1), **settings)),
        ("push to u", lambda store: store.topic("u").push(b"short-lived")),
        ("empty", lambda store: store.topic("t").empty()),
        ("push after emptying", lambda store: plain(store).push(b"emptied", partition=0)),
        ("compact", lambda store: store.maintain(grace_us=0)),
        ("poll", _poll),
        ("push after compacting", lambda store: plain(store).push(b"compacted", partition=1)),
        ("grow", lambda store: store.alter_topic("t", partitions=4)),
        ("push to a new partition", lambda store: plain(store).push(b"new partition", partition=3)),
        ("delete u", lambda store: store.delete_topic("u")),
        ("create u again", lambda store: store.create_topic("u", **settings)),
        ("push to the new u", lambda store: store.topic("u").push(b"new")),
    ]


# Steps that make all earlier writes durable in the partitions that they touch.
DURABLE = {"sync": "ts", "link": "t", "link to both": "ts", "alter": "s", "empty": "t", "grow": "t"}


@dataclass
class Recorded:
    """A recorded history: the store's contents after each step, and the part that is durable in every mode."""

    events: list[Event]
    first: int
    steps: list[Step]
    states: list[State] = field(default_factory=list)
    lineages: list[dict[tuple[str, int], int]] = field(default_factory=list)
    floors: list[dict[tuple[str, int], int]] = field(default_factory=list)
    # Offsets of `t` delivered to its subscriber, by partition.
    given: list[dict[int, int]] = field(default_factory=list)

    def around(self, done: int) -> tuple[State, State]:
        """The contents after this many steps, and after the next step."""
        return self.states[done], self.states[min(done + 1, len(self.steps))]

    def done_before(self, cut: int) -> int:
        return sum(event.kind == "mark" for event in self.events[:cut])


def record(root: Path, sync: str) -> Recorded:
    steps = history(sync)
    with Recorder(root) as disk:
        recorded = Recorded(disk.events, disk.first, steps)
        with open_alone(root / "deep" / "store") as store:
            recorded.states.append(contents(store))
            recorded.floors.append({})
            recorded.lineages.append({})
            recorded.given.append({})
            for name, act in steps:
                result = act(store)
                disk.mark(name)
                records = result if isinstance(result, list) and name in ("pop", "poll") else []
                recorded.given.append(recorded.given[-1] | {each.partition: each.offset + 1 for each in records})
                note(recorded, store, name, sync)
            disk.on = False
    return recorded


def note(recorded: Recorded, store: jjq.Store, name: str, sync: str) -> None:
    state = contents(store)
    ends = {
        (topic, partition): start + len(rows)
        for topic, each in state.items()
        if topic != "writers"
        for partition, (start, rows) in each["rows"].items()
    }
    kept = {place: end for place, end in recorded.floors[-1].items() if place in ends}
    now = {place: end for place, end in ends.items() if sync == "always" or place[0] in DURABLE.get(name, "")}
    recorded.states.append(state)
    recorded.floors.append(kept | now)
    topics = {topic.name: topic for topic in store.topics()}
    recorded.lineages.append({place: topics[place[0]].offsets()[place[1]].lineage for place in ends})


def boot(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr("jjq.directory.storage.boot_id", lambda: name)


def check(recorded: Recorded, done: int, path: Path, *, whole: bool) -> None:
    """Check the reopened store, given that `done` steps had returned."""
    had, will = recorded.around(done)
    with open_alone(path) as store:
        state = contents(store)
        check_rows(recorded, done, state)
        if whole:
            assert_intact(store)
        for place, lineage in recorded.lineages[done].items():
            check_noticed(store, place, lineage, had, will, state)
        for name in state.get("t", {}).get("subscribers", {}):
            check_cursor(store, name, recorded.given[min(done + 1, len(recorded.steps))], state, whole=whole)


def check_rows(recorded: Recorded, done: int, state: State) -> None:
    had, will = recorded.around(done)
    assert state["writers"] in (had["writers"], will["writers"])
    assert state.keys() in (had.keys(), will.keys())
    # If the interrupted step is a commit, the writer's state shows whether it was applied.
    either = [had, will] if had["writers"] == will["writers"] else [had if state["writers"] == had["writers"] else will]
    for name in state.keys() - {"writers"}:
        places = [each[name] for each in either if name in each]
        assert state[name]["columns"] in [each["columns"] for each in places]
        for partition, found in state[name]["rows"].items():
            allowed = [each["rows"][partition] for each in places if partition in each["rows"]]
            floor = recorded.floors[done].get((name, partition), 0)
            assert is_right(found, allowed, floor), (name, partition, found, allowed, floor)


def is_right(found: tuple[int, list[Any]], allowed: list[tuple[int, list[Any]]], floor: int) -> bool:
    """Whether the rows equal an allowed state, possibly truncated at or after `floor`."""
    start, rows = found
    return any(
        start == each_start and start + len(rows) >= min(floor, start + len(each)) and rows == each[: len(rows)]
        for each_start, each in allowed
    )


def check_noticed(
    store: jjq.Store, place: tuple[str, int], lineage: int, had: State, will: State, state: State
) -> None:
    """A reader at the old end detects the truncation, even after new records reach that offset again."""
    name, partition = place
    if name not in state or (name == "u" and had.keys() != will.keys()):
        return
    start, rows = had[name]["rows"][partition]
    end = start + len(rows)
    now_start, now_rows = state[name]["rows"][partition]
    now_end = now_start + len(now_rows)
    topic = store.topic(name)
    filler = b"filler" if topic.schema is None else {"n": -1}
    topic.push_many([filler] * (1 + max(0, end - now_end)), partition=partition)
    if now_start > start:  # emptied meanwhile
        return
    if now_end < end:
        with pytest.raises(DataLoss):
            topic.plan(partition, start, end, lineage=lineage)
    else:
        topic.plan(partition, start, end, lineage=lineage)
    topic.plan(partition, start, min(end, now_end), lineage=lineage)


def check_cursor(store: jjq.Store, name: str, given: dict[int, int], state: State, *, whole: bool) -> None:
    """A subscriber of `t` may get records again and is told about lost ones, but skips nothing. `state` is from before
    the later pushes.
    """
    cursor, behind = state["t"]["subscribers"][name], set()
    for partition, offset in cursor.items():
        start, rows = state["t"]["rows"][partition]
        assert offset <= max(given.get(partition, 0), start)
        if offset > start + len(rows):
            behind.add(partition)
    if not (whole or behind):
        return
    found, gone = set(), set()
    with store.subscriber(name) as subscriber:
        while True:
            try:
                records = subscriber.poll()
            except DataLoss as loss:
                gone.add(loss.partition)
                subscriber.seek({loss.partition: "latest"})
                continue
            if not records:
                break
            found |= {(record.partition, record.offset) for record in records}
        ends = {each.partition: each.end for each in subscriber.topic.offsets()}
    assert gone == behind
    assert {place for place in found if place[0] not in gone} == {
        (partition, each)
        for partition, offset in cursor.items()
        if partition not in gone
        for each in range(offset, ends[partition])
    }


def chances(cut: int, some: int) -> list[Chance]:
    return [Chance(), KeepAll(), Zeros(), *(Some(1000 * cut + seed) for seed in range(some))]


def cut_everywhere(
    place: Path,
    sync: str,
    monkeypatch: pytest.MonkeyPatch,
    *,
    some: int = 1,
    verify_each: int = 5,
    steps: int | None = None,
    first: int = 0,
    every: int = 1,
    sampled: bool = False,
) -> None:
    """Try each chance at every cut, or one in `every`, rotating from one cut to the next."""
    root = place / "recorded"
    root.mkdir()
    recorded = record(root, sync)
    seen: set[tuple[int, frozenset[tuple[str, bytes | None]]]] = set()
    every_cut = range(recorded.first, len(recorded.events) + 1)
    cuts = sample(every_cut, 30) if sampled else every_cut
    for cut in cuts:
        if steps is not None and recorded.done_before(cut) > steps:
            break
        done = recorded.done_before(cut)
        for chance in chances(cut, some)[(cut + first) % every :: every]:
            tree = after_power_cut(recorded.events[:cut], chance)
            # When everything is synced, all chances give the same files.
            if (done, what := frozenset(tree.items())) in seen:
                continue
            seen.add((done, what))
            make(tree, place / "after")
            boot(monkeypatch, f"boot {len(seen)}")
            check(recorded, done, place / "after" / "deep" / "store", whole=len(seen) % verify_each == 0)
            shutil.rmtree(place / "after")
    assert steps is not None or len(seen) > len(recorded.events) * len(cuts) / len(every_cut)
    assert len(seen) > 20


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("sync", SYNC_MODES)
def test_store_recovers_from_a_power_cut_at_any_point(sync: str, place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The modes other than `always` give the same guarantee and differ in only two or three syncs, so they split the
    # chances at each cut between them.
    cut_everywhere(
        place, sync, monkeypatch, first=SYNC_MODES.index(sync), every=1 if sync == "always" else 2, sampled=True
    )


@pytest.mark.slow
def test_store_recovers_from_many_power_cuts_during_initialisation(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cut_everywhere(place, "always", monkeypatch, some=30, verify_each=1, steps=1)


@pytest.mark.soak
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("sync", SYNC_MODES)
def test_store_recovers_from_many_power_cuts_at_any_point(
    sync: str, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cut_everywhere(place, sync, monkeypatch, some=by_soak(default=2, long=20), verify_each=1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("sync", SYNC_MODES)
def test_a_second_power_cut_during_recovery_changes_nothing(
    sync: str, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (place / "recorded").mkdir()
    recorded = record(place / "recorded", sync)
    cuts = 0
    for cut in range(recorded.first + 40, len(recorded.events), 23):
        done = recorded.done_before(cut)
        make(after_power_cut(recorded.events[:cut], Some(cut)), place / "after")
        boot(monkeypatch, f"boot {cut}")
        with Recorder(place / "after") as disk, open_alone(place / "after" / "deep" / "store") as store:
            check_rows(recorded, done, contents(store))
            disk.on = False
        for again in range(disk.first, len(disk.events) + 1, 3):
            for chance in (Chance(), Some(again)):
                make(after_power_cut(disk.events[:again], chance), place / "again")
                boot(monkeypatch, f"boot {cut} {again}")
                check(recorded, done, place / "again" / "deep" / "store", whole=False)
                shutil.rmtree(place / "again")
                cuts += 1
        shutil.rmtree(place / "after")
    assert cuts > 50


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("sync", SYNC_MODES)
def test_read_only_store_reads_the_same_after_a_power_cut(
    sync: str, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a lock or recovery, the reader finds the records by scanning the messages."""
    (place / "recorded").mkdir()
    recorded = record(place / "recorded", sync)
    for cut in sample(range(recorded.first + 40, len(recorded.events), 7), 12):
        done = recorded.done_before(cut)
        make(after_power_cut(recorded.events[:cut], Some(cut)), place / "after")
        path = place / "after" / "deep" / "store"
        boot(monkeypatch, f"boot {cut}")
        if path.joinpath("catalog.db").exists():
            with jjq.open(path, read_only=True) as reader:
                state = contents(reader)
                check_rows(recorded, done, state)
                with open_alone(path) as store:
                    assert contents(store) == state
                    for topic in store.topics():
                        topic.push(b"more" if topic.schema is None else {"n": 0}, partition=0)
                    # The reader continues after another process has recovered the store and written to it.
                    assert contents(reader) == contents(store)
        shutil.rmtree(place / "after")


@pytest.mark.parametrize("other_keeps_it", [False, True])
def test_object_and_its_name_are_durable_when_its_push_returns(
    other_keeps_it: bool, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (place / "recorded").mkdir()
    with Recorder(place / "recorded") as disk, open_alone(place / "recorded" / "store") as store:
        topic = store.create_topic("t")
        if other_keeps_it:  # another process has named it but not yet synced the directories
            path = store.context.objects.location(hashlib.sha256(b"big").hexdigest())
            files.make_dirs(path.parent)
            fd = files.create(path)
            files.pwrite(fd, b"big", 0)
            files.datasync(fd)
            files.close(fd)
        topic.push_file(b"big")
        done = len(disk.events)
        disk.on = False
    make(after_power_cut(disk.events[:done], Chance()), place / "after")
    boot(monkeypatch, "another boot")
    with open_alone(place / "after" / "store") as store:
        (record,) = store.topic("t").records(store.topic("t").plan(0, 0, 1))
        with store.open_object(record) as stream:
            assert stream.read() == b"big"


@pytest.mark.slow
def test_commit_is_recovered_from_files_if_a_power_cut_also_loses_the_catalog(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The manifest and its name are durable before the transaction is."""
    (place / "recorded").mkdir()
    with Recorder(place / "recorded") as disk, open_alone(place / "recorded" / "store") as store:
        store.create_topic("t", partitions=2).push(b"before", partition=0)
        store.create_topic("s", schema=SCHEMA)
        before, first = contents(store), len(disk.events)
        _link(1, "ts")(store)
        after, end = contents(store), len(disk.events)
        disk.on = False
    (committed,) = (cut for cut in range(first, end) if disk.events[cut].kind == "catalog")
    for cut in (committed - 1, committed + 1, end):
        for chance in (Chance(), KeepAll()):
            tree = after_power_cut(disk.events[:cut], chance)
            del tree["/store/catalog.db"]
            make(tree, place / "after")
            boot(monkeypatch, f"boot {cut}")
            assert repair(place / "after" / "store").rebuilt is not None
            with open_alone(place / "after" / "store") as store:
                assert contents(store) in ([after] if cut > committed else [before, after]), (cut, chance)
            shutil.rmtree(place / "after")


class Killed(BaseException):
    """Raised instead of ending the process, so that its earlier operations stay recorded."""


class KilledInClosing(Recorder):
    """Kills the process that closes a file before its index write is durable."""

    armed = False

    def step(self, operation: Operation) -> None:
        if self.armed and (operation.kind, operation.path.suffix) == ("sync", ".index"):
            self.armed = False
            raise Killed


@pytest.mark.parametrize("act", [lambda store: store.topic("t").push(b"next"), _link(1, "t")], ids=["push", "commit"])
def test_file_whose_closer_died_is_durable_before_a_row_refers_to_it(
    act: Callable[[jjq.Store], object], place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = place / "recorded" / "store"
    path.parent.mkdir()
    with KilledInClosing(path.parent) as disk:
        with open_alone(path) as store:
            topic = store.create_topic("t", sync="none")
            topic.push_many([b"a", b"b"])
            topic.push(b"c")
            before, data = rows_of(topic, 0)[1], Path(topic.segments()[0].path)
            disk.armed = True
            with pytest.raises(Killed):
                roll(store, "t")
            died = len(disk.events)
        with open_alone(path) as other:
            act(other)
        disk.on = False
    (named,) = (at for at in range(died, len(disk.events)) if disk.events[at].kind == "catalog")
    synced = {event.inode for event in disk.events[died:named] if event.kind == "sync"}
    assert synced >= {disk.number_of(data), disk.number_of(data.with_suffix(".index"))}
    make(after_power_cut(disk.events[: named + 1], Chance()), place / "after")
    boot(monkeypatch, "another boot")
    with open_alone(place / "after" / "store") as store:
        assert rows_of(store.topic("t"), 0)[1][: len(before)] == before
        assert_intact(store)
