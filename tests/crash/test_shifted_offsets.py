"""Batches as pyarrow 19 stored them: with valid checksums, and with offsets that do not fit their values."""

import itertools
import struct

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from jjq.format import codec
from jjq.format.shifted_arrays import find_damage
from tests.support.locations import location as location
from tests.support.locations import store as store


def write(store, topic, values, staged):
    if not staged:
        topic.push_table(pa.table({"v": values}))
        return
    with store.stage() as stage:
        stage.write(topic, pa.table({"v": values}))
        store.commit(stage.finish())


def write_shifted(store, topic, values, staged):
    def shifted(head, body, *rest, encoded=codec.EncodedMessage):
        data = bytes(body[1]).replace(struct.pack("<3i", 0, 2, 3), struct.pack("<3i", 1, 3, last))
        return encoded(head, (body[0], pa.py_buffer(data)), *rest)

    last = 3 if isinstance(values[0], str) else 4  # text stays within its buffer, so Arrow finds it valid
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(codec, "EncodedMessage", shifted)
        write(store, topic, values, staged)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("staged", [False, True])
@pytest.mark.parametrize("values", [[[7, 8], [9]], ["ab", "c"]], ids=["list", "text"])
def test_verify_reports_shifted_offsets_and_repair_gives_up_only_their_batch(location, store, values, staged):
    topic = store.create_topic("t", schema=pa.table({"v": values}).schema, compression=None)
    write(store, topic, values, staged)
    write_shifted(store, topic, values, staged)
    write(store, topic, values, staged)
    if isinstance(values[0], list):
        with pytest.raises(jjq.DamagedSegment):
            topic.read().read_all()
    assert not store.verify().ok
    store.close()
    assert [(lost.start, lost.end) for lost in recovery.repair(location).lost] == [(2, 4)]
    with jjq.open(location, maintenance=False) as repaired:
        assert repaired.verify().ok
        assert [repaired.topic("t").read(at, at + 2).read_all()["v"].to_pylist() for at in (0, 4)] == [values] * 2


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("staged", [False, True])
def test_compaction_does_not_hide_shifted_text_from_repair(location, store, staged):
    values = ["ab", "c", "d"]
    topic = store.create_topic("t", schema={"v": str}, compression=None)
    write_shifted(store, topic, values, staged)
    for _ in range(8):
        write(store, topic, values, staged)
    store.alter_topic("t", comment="closes the active segment")
    assert len(store.maintain().errors) == 1
    store.close()
    assert [(lost.start, lost.end) for lost in recovery.repair(location).lost] == [(0, 3)]
    with jjq.open(location, maintenance=False) as repaired:
        assert repaired.maintain().errors == []
        assert repaired.topic("t").read(3).read_all()["v"].to_pylist() == values * 8


def test_no_slice_of_ordinary_columns_is_taken_for_damage():
    lists = [["a", ""], [], None, [""], [None], ["bc"], []]
    columns = {
        "text": ["a", "", None, "", "b", None, ""],
        "list": lists,
        "nested": [[value, value] if value else value for value in lists],
        "struct": [{"list": value} for value in lists],
        "null": pa.nulls(7, pa.map_(pa.string(), pa.list_(pa.string()))),
    }
    batch = pa.record_batch(columns)
    for start, end in itertools.combinations(range(8), 2):
        assert find_damage(pa.ipc.read_record_batch(batch[start:end].serialize(), batch.schema)) is None
