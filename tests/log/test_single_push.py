"""The fast path for a single value gives the same bytes, order and durability as the general path."""

import errno
import importlib
import subprocess
import sys
import threading
from pathlib import Path

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

import jjq
from jjq.columns.schema import physical_schema_of
from jjq.format import codec as fmt
from jjq.format.template import RowsTemplate
from jjq.storage.group_commit import GroupCommit
from jjq.system import files

SCHEMA = physical_schema_of(None)
TEMPLATE = RowsTemplate(SCHEMA)
INT = st.integers(0, (1 << 62) - 1)


@given(
    st.integers(-(1 << 62), 1 << 62),
    st.none() | st.binary(max_size=30),
    st.binary(max_size=300),
    st.binary(min_size=16, max_size=16),
    INT,
    INT,
    INT,
    st.just(fmt.NO_PRODUCER) | st.tuples(st.binary(min_size=6, max_size=6), INT),
)
def test_message_matches_the_general_encoder(
    ts: int, key: bytes | None, value: bytes, topic: bytes, base: int, synced_to: int, now: int, mark: tuple[bytes, int]
) -> None:
    field = fmt.ActiveField(topic, 7, base, 1, synced_to, now)
    encoded = TEMPLATE.encode([ts], [key], [value])._replace(producer=mark[0], sequence=mark[1])
    expected = fmt.fill_field(encoded, field) + b"".join(encoded.body)
    message = TEMPLATE.message(ts, value, topic, 7, base, synced_to, now, key, mark)
    assert message == expected
    assert encoded.layout == TEMPLATE.layout
    assert TEMPLATE.rows_at(bytes(message), [0]) == ([key], [value])
    batch = pa.ipc.read_record_batch(pa.py_buffer(message), SCHEMA)
    assert batch.column("_key").to_pylist() == [key]
    assert batch.column("value").to_pylist() == [value]
    assert batch.column("_timestamp").cast(pa.int64()).to_pylist() == [ts]


def test_single_values_and_batches_of_many_threads_have_one_order(tmp_path: Path) -> None:
    def push(number: int) -> None:
        for i in range(30):
            if (number + i) % 3:
                placed = topic.push(f"{number} {i}".encode()).offset
            else:
                placed = topic.push_many([f"{number} {i}"])[0].offset
            positions[number].append(placed)

    positions: list[list[int]] = [[] for _ in range(8)]
    with jjq.open(tmp_path / "store") as store:
        topic = store.create_topic("t", sync="none")
        threads = [threading.Thread(target=push, args=(number,)) for number in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        values = topic.read().read_all().column("value").to_pylist()
    assert sorted(each for own in positions for each in own) == list(range(240))
    assert all(values[placed] == f"{n} {i}".encode() for n, own in enumerate(positions) for i, placed in enumerate(own))


def test_a_lone_typed_row_skips_the_group_and_is_visible_only_after_its_sync(tmp_path, monkeypatch):
    def sync(_fd):
        ends.append(topic.offsets()[0].end)
        if len(ends) == 2:
            raise OSError(errno.EIO, "injected")

    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic, ends = store.create_topic("t", schema={"n": int}, sync="always"), []
        topic.push({"n": 0})
        with monkeypatch.context() as patch:
            patch.delattr(GroupCommit, "submit")
            patch.setattr(files, "datasync", sync)
            assert topic.push({"n": 1}, key=b"k", headers={"h": b"v"}).offset == 1
            with pytest.raises(jjq.StoreError):
                topic.push({"n": 2})
        topic.push({"n": 3})
        assert ends == [1, 2]
        assert topic.read().read_all()["n"].to_pylist() == [0, 1, 3]


ONE_PUSH = """
import sys
import jjq
with jjq.open(sys.argv[1], maintenance=False) as store:
    topic = store.create_topic("t")
    topic.push(b"v")
    topic.push(b"v", key=b"k")
    topic.push(b"v", headers={"h": b"1"})
    topic.push_many([b"v", b"v"])
sys.exit("pandas" in sys.modules)
"""


@pytest.mark.slow
def test_a_push_does_not_wait_for_pandas(tmp_path: Path) -> None:
    importlib.import_module("pandas")  # checks that it is installed
    subprocess.run([sys.executable, "-c", ONE_PUSH, str(tmp_path / "store")], check=True)


FIRST_RECORDS = """
import sys
import jjq
with jjq.open(sys.argv[1], maintenance=False) as store:
    assert store.subscriber("s").pop().headers == [("h", b"1")]
    assert store.subscriber("s").pop().key == b"k"
    assert store.subscriber("columns").pop().value == {"n": 1, "text": "a"}
    assert [each.record.value for each in store.channel("t", "c").receive(3)] == [b"v", b"w", None]
    assert store.topic("t").read(metadata=["_topic", "_partition", "_key"]).read_all().num_rows == 3
    assert store.subscriber("s").pop().value is None
sys.exit("pandas" in sys.modules)
"""


@pytest.mark.exhaustive
def test_the_first_record_does_not_wait_for_pandas(tmp_path: Path) -> None:
    importlib.import_module("pandas")
    with jjq.open(tmp_path / "store") as store:
        topic = store.create_topic("t")
        topic.push(b"v", headers={"h": b"1"})
        topic.push(b"w", key=b"k")
        topic.push(None)
        store.create_topic("u", schema=pa.schema([("n", pa.int32()), ("text", pa.string())])).push(
            {"n": 1, "text": "a"}
        )
        store.create_subscriber("t", "s")
        store.create_subscriber("u", "columns")
        store.channel("t", "c", create=True)
    subprocess.run([sys.executable, "-c", FIRST_RECORDS, str(tmp_path / "store")], check=True)


def test_files_roll_under_single_values(tmp_path: Path) -> None:
    with jjq.open(tmp_path / "store") as store:
        topic = store.create_topic("t", segment_rows=3, sync="none")
        for i in range(8):
            topic.push(str(i).encode())
        assert [segment.rows for segment in topic.segments()] == [3, 3, 2]
        assert topic.read().read_all().column("value").to_pylist() == [str(i).encode() for i in range(8)]


def test_oversized_value_and_push_to_a_deleted_topic_are_refused(tmp_path: Path) -> None:
    with jjq.open(tmp_path / "store") as store:
        topic = store.create_topic("t", max_record_bytes=10)
        topic.push(b"0123456789")
        with pytest.raises(jjq.RecordTooLarge):
            topic.push(b"0123456789!")
        store.delete_topic("t")
        with pytest.raises(jjq.TopicDeleted):
            topic.push(b"x")
    with pytest.raises(jjq.StoreClosed):
        topic.push(b"x")


def test_oversized_record_is_identified_and_its_key_counts(tmp_path: Path) -> None:
    with jjq.open(tmp_path / "store") as store:
        topic = store.create_topic("t", max_record_bytes=10)
        topic.push_many([b"0123456789", None, "text", bytearray(b"ten bytes!")])
        with pytest.raises(jjq.RecordTooLarge, match="record 2 has 11 bytes"):
            topic.push_many([b"", None, "eleven text"])
        with pytest.raises(jjq.RecordTooLarge, match="record 1 has 12 bytes"):
            topic.push_many([b"", b"0123456789"], keys=[b"0123456789", b"ab"])
        with pytest.raises(jjq.InvalidArgument):
            topic.push_many([b"", 7])
        assert topic.offsets()[0].end == 4


def test_batch_size_counts_values_and_keys_at_any_length(tmp_path: Path) -> None:
    with jjq.open(tmp_path / "store") as store:
        topic = store.create_topic("t", sync="none", max_batch_bytes=2000)
        for count in (200, 1000):
            each = 2000 // count
            topic.push_many([b"v" * each] * count)
            topic.push_many([b"v" * (each - 1)] * count, keys=[b"k"] * count)
            topic.push_many([None] * count, keys=[b"k" * each] * count)
            topic.push_many([None] * count)
            end = topic.offsets()[0].end
            for values, keys in (
                ([b"v" * each] * (count + 1), None),
                ([None] * count, [b"k" * (each + 1)] + [b"k" * each] * (count - 1)),
            ):
                with pytest.raises(jjq.RecordTooLarge, match="the batch has 2,0"):
                    topic.push_many(values, keys=keys)
            assert topic.offsets()[0].end == end
        with store.producer(linger_ms=60_000) as producer:
            futures = [producer.push("t", b"v") for _ in range(3000)]
        assert [future.result().offset for future in futures] == list(range(end, end + 3000))
