"""A tail with more keys than fit in memory gives the same table, through temporary files."""

import errno
import io
import random
import tempfile
from unittest import mock

import pyarrow as pa
import pytest

import jjq
from jjq.engine.snapshots import tail_index
from jjq.format import spill
from jjq.scans import latest, source
from tests.support.tables import eager_snapshots, pass_history, scanned, spilling  # noqa: F401

METADATA = ["_partition", "_offset", "_key"]


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.usefixtures("eager_snapshots")
@pytest.mark.parametrize("sequence_by", [None, "n"])
@pytest.mark.parametrize("kind", [int, str])
def test_reads_lookups_and_rebuilds_match_the_log(store, monkeypatch, kind, sequence_by):
    monkeypatch.setattr(source, "SEALED_BATCH_BYTES", 400)
    monkeypatch.setattr(tail_index, "MAX_BYTES", 100 if kind is int else 10_000)
    topic = store.create_topic("t", schema={"id": kind, "n": int}, key="id", sequence_by=sequence_by, sync="none")
    chance, keys = random.Random(0), [kind(n) for n in range(-40, 40)]
    for _ in range(3):
        topic.push_many(
            [{"id": chance.choice(keys), "n": chance.randrange(4), "_deleted": n % 4 == 0} for n in range(100)]
        )
        expected = scanned(topic, METADATA)
        with spilling():
            for built in (1, 0):
                assert topic.table(metadata=METADATA).to_pylist() == expected
                assert topic.get_many(keys, metadata=METADATA).sort_by("_offset").to_pylist() == expected
                later = topic.table(metadata=METADATA, where="_offset >= 70 AND n < 2")
                assert later.to_pylist() == [row for row in expected if row["_offset"] >= 70 and row["n"] < 2]
                assert store.maintain().snapshots == built


@pytest.mark.slow
def test_records_without_a_key_stay_in_a_spilled_base(store):
    topic = store.create_topic("t", sync="none")
    for value in (b"old", b"new"):
        store.alter_topic("t", cleanup_policy="delete", history=None)
        store.topic("t").push_many([value] * 22, keys=[None, *range(20), None])
        with spilling():
            with pytest.raises(jjq.InvalidArgument):
                topic.read(latest_by_key=True).read_all()
            store.alter_topic("t", cleanup_policy="compact")
            pass_history(store)
    assert [base.rows for base in store.topic("t").table_snapshots()] == [24]
    assert topic.read(latest_by_key=True, on_data_loss="skip").read_all()["value"].to_pylist() == [b"new"] * 20


@pytest.mark.slow
def test_memory_of_builds_and_reads_does_not_grow_with_the_keys(store, monkeypatch):
    limits = {
        latest: ("MAX_WINNER_BYTES", "_MIN_PENDING_BYTES"),
        spill: ("BUFFER_BYTES", "ROUND_BYTES"),
        source: ("SEALED_BATCH_BYTES",),
        tail_index: ("MAX_BYTES",),
    }
    for module, names in limits.items():
        for name in names:
            monkeypatch.setattr(module, name, 512 << 10)
    keys, used, deduplicated = 300_000, [], latest.deduplicate_changes
    rows = pa.table({"id": [f"{n:036}" for n in range(keys)]})
    topic = store.create_topic("t", schema=rows.schema, key="id", sync="none")

    def sampled(held):
        used.append(pa.total_allocated_bytes() - before)
        return deduplicated(held)

    monkeypatch.setattr(latest, "deduplicate_changes", sampled)
    for changed in (rows, rows[: keys // 2]):
        topic.push_table(changed)
        before = pa.total_allocated_bytes()
        assert sum(map(len, topic.read(latest_by_key=True))) == keys
        assert topic.get(f"{keys - 1:036}") is not None
        assert store.maintain().snapshots == 1
    assert max(used) < rows.nbytes / 3


@pytest.fixture
def topic(store):
    topic = store.create_topic("t", schema={"id": int}, key="id", sync="none")
    topic.push_many([{"id": n} for n in range(50)])
    with spilling():
        yield topic


@pytest.mark.usefixtures("eager_snapshots")
def test_full_temporary_directory_is_an_error_and_loses_nothing(store, topic, monkeypatch):
    class Full(io.BytesIO):
        def write(self, _):
            raise OSError(errno.ENOSPC, "full")

    with monkeypatch.context() as patch:
        patch.setattr(tempfile, "TemporaryFile", lambda **_: Full())
        with pytest.raises(jjq.StoreError, match="TMPDIR"):
            topic.table()
        assert (len(store.maintain().errors), topic.table_snapshots()) == (1, [])
    assert (store.maintain().snapshots, topic.table()["id"].to_pylist()) == (1, list(range(50)))


def test_missing_temporary_directory_is_an_error_and_changes_nothing(store, topic, monkeypatch, tmp_path):
    with monkeypatch.context() as patch:
        patch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
        with pytest.raises(jjq.StoreError, match="TMPDIR"):
            topic.table()
        with pytest.raises(jjq.StoreError, match="TMPDIR"):
            store.overwrite_topic("t", pa.table({"id": range(25, 75)}))
    assert topic.read().read_all()["id"].to_pylist() == list(range(50))


@pytest.mark.parametrize(("records", "releases"), [(1, 0), (50, 1)])
def test_only_a_merge_that_spills_returns_freed_memory_to_the_system(topic, records, releases):
    with mock.patch.object(pa, "default_memory_pool") as pool:
        assert len(topic.table({0: records})) == records
    assert pool().release_unused.call_count == releases
