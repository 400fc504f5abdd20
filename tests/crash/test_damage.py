"""Reading a damaged file returns exactly the written rows or raises an error."""

import os
import random
import shutil
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jjq
from jjq.errors import DamagedSegment
from jjq.format import flatbuffers
from jjq.format.codec import ENTRY_SIZE
from jjq.recovery import repair
from tests.crash.checks import Rows, open_alone
from tests.support.stores import end_of, flip, roll, roll_log
from tests.support.tiers import sample

Read = Callable[[jjq.Store], Rows]
HEAD = 1024  # readers do not rely on a stream file's schema message
RECORD = ("_offset", "_timestamp", "_key", "_headers")


def by_topic(store: jjq.Store) -> Rows:
    return tuples(store.topic("t").read(metadata=RECORD).read_all())


def by_slices(store: jjq.Store) -> Rows:
    topic = store.topic("t")
    slices = topic.plan(0, 0, topic.offsets()[0].end)
    return tuples(pa.Table.from_batches(store.read_slices(slices, metadata=RECORD)))


def tuples(table: pa.Table) -> Rows:
    return [(row["_offset"], row["_key"], *list(row.values())[: -len(RECORD)]) for row in table.to_pylist()]


def by_pop(store: jjq.Store) -> Rows:
    subscriber = store.subscriber("s")
    subscriber.seek("earliest")
    values = [
        (r.offset, r.key, *([r.value] if isinstance(r.value, bytes | None) else r.value.values()))
        for r in iter(subscriber.pop, None)
    ]
    subscriber.close()
    return values


READERS = {"read": by_topic, "slices": by_slices, "pop": by_pop}


class Damaged:
    """A store with one small file of a given kind, and the bytes to damage."""

    def __init__(self, store: jjq.Store, path: Path) -> None:
        self.store, self.path = store, path
        self.whole = path.read_bytes()
        if path.suffix == ".arrows":
            self.whole = self.whole[: end_of(path)]
        self._fd = os.open(path, os.O_RDWR)
        self.expected = by_topic(store)
        topic = store.topic("t")
        self._slices = topic.plan(0, 0, topic.offsets()[0].end)
        self._table = self._planned()

    def _planned(self) -> pa.Table:
        return pa.Table.from_batches(self.store.read_slices(self._slices, metadata=RECORD))

    def write(self, data: bytes, position: int = 0) -> None:
        """Overwrite in place, as a failing disk would, so that open handles see the damage."""
        os.pwrite(self._fd, data, position)

    def close(self) -> None:
        os.close(self._fd)

    def cut(self, length: int) -> None:
        """Recreate the file, because reading past the end of a truncated mapping crashes the process."""
        self.path.unlink()
        self.path.write_bytes(self.whole[:length])
        self.store.topic("t").reader.close()

    def kept(self) -> int:
        """The size of a sealed file's header and footer."""
        if self.path.suffix != ".arrow":
            return 0
        end = len(self.whole) - 10  # end of the footer, before its length and the six magic bytes
        footer = self.whole[end - struct.unpack_from("<i", self.whole, end)[0] : end]
        return len(self.whole) - sum(meta + body for _, meta, body in flatbuffers.read_blocks(footer))

    def notices(self, what: object, read: Read | None = None) -> bool:
        """Return True if the reader reports damage, or False if it returns the right rows. A reader of None uses an
        earlier plan.
        """
        try:
            if read is None:
                assert self._planned() == self._table, f"{what}: wrong rows were read"
            else:
                assert read(self.store) == self.expected, f"{what}: wrong rows were read"
        except DamagedSegment as error:
            found = error
        else:
            return False
        assert Path(found.path).stem == self.path.stem
        return True


def fill_active(store: jjq.Store) -> None:
    topic = store.create_topic("t")
    topic.push(b"plain")
    topic.push_many([b"a", None, b""], keys=[b"k", None, b""])
    topic.push(b"with headers", key=b"key", headers={"h": b"1"})


def fill_sealed(store: jjq.Store, compression: str | None = None) -> None:
    schema = pa.schema([("n", pa.int64()), ("s", pa.string()), ("l", pa.list_(pa.int32())), ("b", pa.bool_())])
    topic = store.create_topic("t", schema=schema, compression=compression)
    table = pa.table({"n": [1, None, 3], "s": ["one", "", None], "l": [[1], [], None], "b": [True, None, False]})
    topic.push_table(table.cast(schema), writer_id="w", batch_id=1)


def fill_rolled(store: jjq.Store) -> None:
    topic = store.create_topic("t", segment_rows=1)
    topic.push(b"rolled", key=b"k")
    roll_log(store.context.logs[topic.id, 0])


KINDS: dict[str, tuple[Callable[[jjq.Store], None], str]] = {
    "active data": (fill_active, "arrows"),
    "active index": (fill_active, "index"),
    "rolled data": (fill_rolled, "arrows"),
    "rolled index": (fill_rolled, "index"),
    "sealed": (fill_sealed, "arrow"),
    "sealed lz4": (lambda store: fill_sealed(store, "lz4"), "arrow"),
}


@pytest.fixture(params=[pytest.param(each, marks=pytest.mark.soak) if "lz4" in each else each for each in KINDS])
def damaged(request: pytest.FixtureRequest, place: Path) -> Iterator[Damaged]:
    fill, suffix = KINDS[request.param]
    with open_alone(place / "store") as store:
        fill(store)
        store.create_subscriber("t", "s", start="earliest")
        (segment,) = [each for each in store.topic("t").segments() if each.rows]
        found = Damaged(store, Path(segment.path).with_suffix(f".{suffix}"))
        yield found
        found.close()


@pytest.mark.exhaustive
def test_every_flipped_bit_is_detected_or_harmless(damaged: Damaged) -> None:
    noticed = 0
    for position, byte in enumerate(damaged.whole):
        for bit in range(8):
            damaged.write(bytes([byte ^ 1 << bit]), position)
            # A reader that has verified the file before must not rely on that.
            noticed += damaged.notices(f"bit {bit} of byte {position}")
        damaged.write(bytes([byte]), position)
    # An open sealed file caches its verified header and footer, which are most of this file.
    assert noticed > 3 * (len(damaged.whole) - damaged.kept())
    assert not damaged.notices("mended", by_topic)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("read", READERS.values(), ids=READERS)
def test_flipped_bit_in_any_byte_is_detected_by_a_new_reader(damaged: Damaged, read: Read) -> None:
    noticed = 0
    for position, byte in enumerate(damaged.whole):
        damaged.write(bytes([byte ^ 1 << position % 8]), position)
        damaged.store.topic("t").reader.close()
        noticed += damaged.notices(f"bit {position % 8} of byte {position}", read)
        damaged.write(bytes([byte]), position)
    assert noticed > len(damaged.whole) // 2
    assert not damaged.notices("mended", read)


@pytest.mark.slow
@pytest.mark.sampled(5)
@pytest.mark.parametrize("read", READERS.values(), ids=READERS)
def test_zeroed_range_is_detected_anywhere(damaged: Damaged, read: Read) -> None:
    whole = damaged.whole
    for size, step in ((64, 64), (512, 64), (4096, 512)):
        for position in range(0, len(whole), step):
            hole = whole[:position] + bytes(min(size, len(whole) - position)) + whole[position + size :]
            damaged.write(hole)
            damaged.store.topic("t").reader.close()
            noticed = damaged.notices(f"{size} zeros at {position}", read)
            assert noticed or hole == whole or position < HEAD
    damaged.write(whole)
    assert not damaged.notices("mended", read)


@pytest.mark.sampled(1)
@pytest.mark.slow
def test_truncation_at_any_byte_is_detected(damaged: Damaged) -> None:
    """The exception is an index truncated between entries, where later records look unacknowledged."""
    for length in sample(range(len(damaged.whole)), 40):
        damaged.cut(length)
        if damaged.path.suffix == ".index" and length >= ENTRY_SIZE:
            continue
        for read in (None, by_topic):
            assert damaged.notices(f"cut at {length}", read)
    damaged.cut(len(damaged.whole))
    for read in READERS.values():
        assert not damaged.notices("mended", read)


@pytest.mark.parametrize("read", READERS.values(), ids=READERS)
@pytest.mark.slow
def test_a_missing_file_is_noticed(damaged: Damaged, read: Read) -> None:
    damaged.path.unlink()
    damaged.store.topic("t").reader.close()
    assert damaged.notices("missing", read)


@pytest.mark.sampled(5)
@pytest.mark.parametrize("read", READERS.values(), ids=READERS)
@pytest.mark.slow
def test_misdirected_block_is_detected(damaged: Damaged, read: Read) -> None:
    whole = damaged.whole
    for source in range(0, len(whole), 256):
        for target in range(0, len(whole), 256):
            moved = whole[source : source + 256][: len(whole) - target]
            damaged.write(moved, target)
            damaged.store.topic("t").reader.close()
            noticed = damaged.notices(f"{source} written to {target}", read)
            assert noticed or moved == whole[target : target + len(moved)] or target < HEAD
            damaged.write(whole[target : target + len(moved)], target)
    assert not damaged.notices("mended", read)


LARGE: dict[str, Callable[[jjq.Store], object]] = {
    "one message": lambda store: store.create_topic("t").push(random.Random(1).randbytes(600_000)),
    "runs of messages": lambda store: [
        store.topic("t").push_many([random.Random(n).randbytes(1000) for n in range(40)])
        for _ in [store.create_topic("t", sync="none"), *range(39)]
    ],
    "sealed batches": lambda store: store.create_topic("t").push_table(
        pa.table({"value": [random.Random(n).randbytes(12_000) for n in range(1000)]}), writer_id="w", batch_id=1
    ),
}


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("fill", LARGE.values(), ids=LARGE)
def test_flipped_bits_in_mapped_files(fill: Callable[[jjq.Store], object], place: Path) -> None:
    """Only the data that is read is verified, so other parts of a damaged file stay readable and correct."""
    with open_alone(place / "store") as store:
        fill(store)
        topic = store.topic("t")
        (segment,) = topic.segments()
        damaged = Damaged(store, Path(segment.path))
        chance = random.Random(1)
        for _ in range(60):
            position = chance.randrange(HEAD, len(damaged.whole) - HEAD)
            damaged.write(bytes([damaged.whole[position] ^ 1 << chance.randrange(8)]), position)
            assert damaged.notices(position)
            assert damaged.notices(position, by_topic)
            ends = 0
            for end in (0.1, 0.5, 0.9):
                try:
                    rows = tuples(topic.read(0, int(end * len(damaged.expected)), metadata=RECORD).read_all())
                except DamagedSegment:
                    continue
                assert rows == damaged.expected[: len(rows)]
                ends += 1
            damaged.write(damaged.whole[position : position + 1], position)
        assert not damaged.notices("mended", by_topic)
        damaged.close()


@pytest.mark.sampled(1)
@pytest.mark.slow
def test_push_to_a_damaged_partition_succeeds_or_reports_the_damage(damaged: Damaged, place: Path) -> None:
    """The damage is still reported afterwards. No append hides it, in this process or another."""
    whole, end = damaged.whole, len(damaged.expected)
    value = b"next" if damaged.store.topic("t").schema is None else {"n": 7}
    changes = [whole[:length] for length in range(0, len(whole), 101)]
    changes.append(whole[:-200] + bytes([whole[-200] ^ 1]) + whole[-199:])
    if damaged.path.suffix == ".index":
        changes = [data for data in changes if len(data) < ENTRY_SIZE or len(data) == len(whole)]
    for number, data in enumerate(changes):
        copy = place / str(number)
        shutil.copytree(damaged.store.path, copy)
        (copy / damaged.path.relative_to(damaged.store.path)).write_bytes(data)
        with open_alone(copy) as store, open_alone(copy) as other:
            try:
                position = store.topic("t").push(value)
            except DamagedSegment:
                with pytest.raises(DamagedSegment, match="jjq repair"):
                    other.topic("t").push(value)
                continue
            finally:
                for each in (store, other):
                    with pytest.raises(DamagedSegment):
                        by_topic(each)
            assert position.offset == end
            for each in (store, other):
                assert each.topic("t").read(end, metadata=["_offset"]).read_all()["_offset"].to_pylist() == [end]


def by_polls(store: jjq.Store) -> Iterator[int]:
    with store.create_subscriber("t", "polls") as subscriber:
        while records := subscriber.poll(max_records=700):
            yield from (record.offset for record in records)


def by_channel(store: jjq.Store) -> Iterator[int]:
    with store.channel("t", "receives", create=True) as channel:
        while deliveries := channel.receive(max_records=300, timeout=0):
            for each in deliveries:
                each.ack()
                yield each.record.offset


def by_batches(store: jjq.Store) -> Iterator[int]:
    for batch in store.topic("t").read(metadata=["_offset"]):
        yield from batch.column("_offset").to_pylist()


def by_pops(store: jjq.Store) -> Iterator[int]:
    for record in iter(store.create_subscriber("t", "pops").pop, None):
        yield record.offset


def exhaust(offsets: Iterator[int], found: list[int]) -> None:
    for each in offsets:
        found.append(each)  # noqa: PERF402 - an error leaves what came before it


@pytest.mark.exhaustive
@pytest.mark.parametrize("state", ["active", "rolled", "sealed"])
def test_read_returns_intact_records_before_the_damage_and_none_after(state: str, tmp_path: Path) -> None:
    with jjq.open(tmp_path) as store:
        topic = store.create_topic("t", compression="lz4")
        for first in range(0, 12000, 500):
            topic.push_many([b"value %06d" % (first + i) for i in range(500)])
        if state != "active":
            roll(store, "t")
        if state == "sealed":
            store.maintain(grace_us=0)
        file = topic.segments()[0]
        assert (file.state, file.end) == (state, 12000)
    # A byte of the 21st message, or of the last of three batches.
    data = Path(file.path).read_bytes()
    flip(Path(file.path), len(data) * 10 // 12 if state == "sealed" else data.index(b"value 010250"))
    with jjq.open(tmp_path) as store:
        for read in (by_pops, by_polls, by_channel, by_batches):
            found: list[int] = []
            with pytest.raises(DamagedSegment):
                exhaust(read(store), found)
            assert found == list(range(8000 if state == "sealed" else 10000)), read.__name__


def test_follower_gets_the_intact_records_before_the_damage(tmp_path: Path) -> None:
    with jjq.open(tmp_path) as store:
        topic = store.create_topic("t")
        subscriber = store.create_subscriber("t", "s")
        topic.push(b"first")
        assert subscriber.pop().offset == 0
        for i in range(1, 10):
            topic.push(b"value %d" % i)
        file = Path(topic.segments()[0].path)
        flip(file, file.read_bytes().index(b"value 6"))
        assert [subscriber.pop().offset for _ in range(5)] == [1, 2, 3, 4, 5]
        for _ in range(2):
            with pytest.raises(DamagedSegment):
                subscriber.pop()


@pytest.mark.parametrize("state", ["active", "rolled"])
@pytest.mark.parametrize("damaged", [3, 6, 9])
@pytest.mark.slow
def test_records_before_a_damaged_index_entry_are_read(damaged: int, state: str, tmp_path: Path) -> None:
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t")
        for i in range(10):
            topic.push_many([b"value %d" % i] * 3)
        if state == "rolled":
            roll(store, "t")
        index = Path(topic.segments()[0].path).with_suffix(".index")
    flip(index, (1 + damaged) * ENTRY_SIZE + 20)
    if (damaged, state) == (9, "active"):
        return  # without the last entry, the end of the file is unknown
    with jjq.open(tmp_path, maintenance=False) as store:
        before = list(range(3 * damaged))
        for read in (by_pops, by_polls, by_channel, by_batches):
            found: list[int] = []
            with pytest.raises(DamagedSegment, match="index"):
                exhaust(read(store), found)
            assert found == before, read.__name__
        topic = store.topic("t")
        for offset in before:
            assert [r.offset for r in topic.records(topic.plan(0, offset, offset + 1))] == [offset]
        report = store.verify()
        assert len(report.problems) == 1
        early = topic.records(topic.plan(0, 0, 1))
        assert topic.offset_for_timestamp(next(iter(early)).timestamp) == {0: 0}


def test_follower_gets_the_records_before_a_damaged_index_entry(tmp_path: Path) -> None:
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t")
        subscriber = store.create_subscriber("t", "s")
        topic.push(b"first")
        assert subscriber.pop().offset == 0
        for i in range(1, 10):
            topic.push(b"value %d" % i)
        flip(Path(topic.segments()[0].path).with_suffix(".index"), 7 * ENTRY_SIZE + 20)
        assert [subscriber.pop().offset for _ in range(5)] == [1, 2, 3, 4, 5]
        with pytest.raises(DamagedSegment):
            subscriber.pop()


def damaged_partition(store: jjq.Store) -> jjq.Topic:
    """Three partitions of ten records. The first is damaged from its fourth record on."""
    topic = store.create_topic("t", partitions=3)
    for partition in range(3):
        for i in range(10):
            topic.push(b"value %d" % i, partition=partition)
    file = Path(topic.segments(0)[0].path)
    flip(file, file.read_bytes().index(b"value 3"))
    return topic


def take_all(take: Callable[[], jjq.Record | None], found: list[tuple[int, int]]) -> None:
    while record := take():
        found.append((record.partition, record.offset))


WHOLE = {(0, offset) for offset in range(3)} | {(partition, offset) for partition in (1, 2) for offset in range(10)}


@pytest.mark.parametrize("read", [by_pops, by_polls], ids=lambda each: each.__name__)
def test_damaged_partition_blocks_no_other_and_is_reported_afterwards(read: Callable[..., Any], tmp_path: Path) -> None:
    with jjq.open(tmp_path) as store:
        topic = damaged_partition(store)
        found: list[tuple[int, int]] = []
        subscriber = store.create_subscriber("t", "s")
        take = subscriber.pop if read is by_pops else lambda: next(iter(subscriber.poll(1)), None)
        for more in (0, 5):
            for _ in range(more):
                topic.push(b"later", partition=1)
            with pytest.raises(DamagedSegment):
                take_all(take, found)
        assert len(found) == len(set(found))
        assert set(found) == WHOLE | {(1, 10 + i) for i in range(5)}


def test_damage_is_reported_even_while_other_partitions_stay_busy(tmp_path: Path) -> None:
    with jjq.open(tmp_path) as store:
        topic = damaged_partition(store)
        subscriber = store.create_subscriber("t", "s")
        found: list[tuple[int, int]] = []

        def take() -> jjq.Record | None:
            topic.push(b"more", partition=2)  # as fast as they are consumed
            return subscriber.pop()

        with pytest.raises(DamagedSegment):
            take_all(take, found)
        assert 23 <= len(found) <= 50


def test_lost_records_in_one_partition_block_no_other(tmp_path: Path) -> None:
    with jjq.open(tmp_path) as store:
        damaged_partition(store)
        roll(store, "t")
        store.create_subscriber("t", "s")
        store.create_subscriber("t", "lax", on_data_loss="skip")
    repair(tmp_path)
    with jjq.open(tmp_path) as store:
        lost = 1
        with store.subscriber("s") as strict:
            found: list[tuple[int, int]] = []
            for _ in range(2):
                with pytest.raises(jjq.DataLoss) as caught:
                    take_all(strict.pop, found)
                assert (caught.value.partition, caught.value.asked, caught.value.lost) == (0, 3, lost)
            assert sorted(found) == sorted(WHOLE)
        with store.subscriber("lax") as lax:
            assert len(lax.poll(100)) + len(lax.poll(100)) == 30 - lost
            assert lax.skipped == lost


@pytest.mark.parametrize("left", [0.1, 0.45, 0.9])
def test_truncated_large_message_is_damage_and_earlier_ones_are_read(left: float, tmp_path: Path) -> None:
    with jjq.open(tmp_path) as store:
        topic = store.create_topic("t")
        for _ in range(12):
            topic.push_many([bytes(100_000)] * 3)
        file = Path(topic.segments()[0].path)
    file.write_bytes(file.read_bytes()[: int(end_of(file) * left)])
    with jjq.open(tmp_path) as store:
        for read in (by_pops, by_polls, by_channel, by_batches):
            found: list[int] = []
            with pytest.raises(DamagedSegment):
                exhaust(read(store), found)
            assert found == list(range(int(36 * left) // 3 * 3)), read.__name__


def test_channel_redelivers_the_intact_records_of_a_damaged_segment(tmp_path: Path) -> None:
    with jjq.open(tmp_path) as store:
        topic = store.create_topic("t")
        for first in range(0, 60, 20):
            topic.push_many([b"value %02d" % (first + i) for i in range(20)])
        channel = store.channel("t", "c", create=True)
        assert len(channel.receive(max_records=60, timeout=0)) == 60  # returned when the consumer closes
        channel.close()
        file = Path(topic.segments()[0].path)
        flip(file, file.read_bytes().index(b"value 30"))
        with store.channel("t", "c") as again:
            deliveries = again.receive(max_records=60, timeout=0)
            assert [each.record.offset for each in deliveries] == [*range(20), *range(40, 60)]
            again.ack_many(deliveries)
            assert store.stats()["channels"][0]["acked"] == 40
