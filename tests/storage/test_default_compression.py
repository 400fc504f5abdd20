"""New topics are compressed, and limits in bytes still count the records' own size."""

from unittest import mock

import pytest

import jjq
from jjq.directory import plain_lengths
from jjq.engine.read import PartitionRequest, read
from jjq.format.sealed import SealedReader
from tests.support.cold import maintain, values
from tests.support.space import commit, noise, push_and_roll, repetitive
from tests.support.stores import tables
from tests.support.sync_rounds import store

__all__ = ["store"]


def stored_bytes(topic):
    return sum(segment.bytes for segment in topic.segments())


def planned_bytes(store, name="t"):
    """The size that a new process plans with."""
    with jjq.open(store.location, maintenance=False) as other:
        topic = other.topic(name)
        (offsets,) = topic.offsets()
        return sum(piece.bytes for piece in topic.reader.plan(0, offsets.start, offsets.end))


def test_compression_changes_neither_the_segments_nor_their_planned_size(store):
    records = repetitive(600)
    compressed = store.create_topic("t", segment_bytes=100_000)
    plain = store.create_topic("plain", segment_bytes=100_000, compression=None)
    for name in ("t", "plain"):
        commit(store, name, value=records)
        push_and_roll(store, name, records)
    maintain(store)
    assert compressed.config.compression == "zstd"
    assert values(compressed) == records * 2
    assert stored_bytes(compressed) < stored_bytes(plain) / 10
    assert [segment.rows for segment in compressed.segments()] == [segment.rows for segment in plain.segments()]
    assert planned_bytes(store) == pytest.approx(planned_bytes(store, "plain"), rel=0.02)


def test_only_the_batches_that_shrink_are_compressed(store):
    topic = store.create_topic("t")
    records = noise(4096, 200) + repetitive(4096, 200) + noise(4096, 200, seed=1)
    commit(store, "t", value=records)
    (piece,) = topic.reader.plan(0, 0, len(records))
    file = topic.reader.source.open_sealed(0, piece.segment)
    assert [file.is_compressed(number) for number in range(len(file))] == [False, True, False]
    assert values(topic) == records


def test_planning_many_files_opens_none_of_them(store):
    store.create_topic("t", segment_bytes=10_000)
    commit(store, "t", value=repetitive(200))
    expected = planned_bytes(store)
    maintain(store)
    with mock.patch.object(plain_lengths, "read_plain_length", side_effect=AssertionError):
        assert planned_bytes(store) == expected


def test_the_planned_size_outlasts_eviction(store, tmp_path):
    store.set_cold_store((tmp_path / "cold").as_uri())
    store.create_topic("t", segment_bytes=150_000, local_retention_bytes=0)
    commit(store, "t", value=repetitive(100))
    assert maintain(store).evicted == 1
    assert planned_bytes(store) > 100_000


def test_small_fetches_keep_their_budget_and_decompress_a_batch_once(store):
    topic = store.create_topic("t")
    records = repetitive(1000)
    commit(store, "t", value=records)
    fetched = []
    with mock.patch.object(SealedReader, "batch", autospec=True, side_effect=SealedReader.batch) as decode:
        while len(fetched) < len(records):
            (part,) = read([PartitionRequest(topic, 0, len(fetched), max_bytes=50_000)])
            batch = next(part.batches(metadata=()))
            assert batch.nbytes < 75_000
            fetched += batch["value"].to_pylist()
    assert fetched == records
    assert decode.call_count == 1


def test_exist_ok_checks_the_compression_only_if_it_is_given(store):
    store.create_topic("old", compression=None)
    store.create_topic("new")
    assert store.create_topic("old", exist_ok=True).config.compression is None
    with pytest.raises(jjq.InvalidArgument):
        store.create_topic("new", exist_ok=True, compression=None)
    with pytest.raises(jjq.InvalidArgument):
        store.create_topic("old", exist_ok=True, compression="zstd")


def test_maintain_compresses_the_files_of_an_altered_topic_once(store):
    topic = store.create_topic("t", segment_bytes=150_000, compression=None)
    for records in (repetitive(100), noise(100), repetitive(100)):
        commit(store, "t", value=records)
    before = tables(store)
    assert maintain(store).compacted == 0
    store.alter_topic("t", compression="zstd")
    assert maintain(store).compacted == 3
    assert maintain(store).compacted == 0
    assert [segment.bytes < 10_000 for segment in topic.segments()] == [True, False, True]
    assert tables(store) == before
