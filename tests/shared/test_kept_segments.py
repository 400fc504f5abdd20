"""A correction in a shared store shares the unchanged files with the topic that it replaces."""

import contextlib

import pyarrow as pa
import pytest

import jjq
from jjq.engine.swaps import drafts
from jjq.engine.swaps.continuation import Handover
from jjq.plans import segment_reuse
from jjq.storage.bucket.packs import object_of
from tests.support.cold import maintain
from tests.support.kept_segments import add_segment, checksums, contents, day, load
from tests.support.stores import assert_intact

pytestmark = pytest.mark.slow


def objects_in_use(store):
    return {object_of(segment.path) for segment in store.topic("t").segments() if segment.rows}


def test_a_pack_is_shared_only_if_all_of_its_members_are_kept(shared):
    store = shared.open()
    store.create_topic("t", schema={"n": int, "name": str}, partitions=4, compression=None)
    for first in 0, 40, 80:
        with store.stage() as stage:
            for n in range(first, first + 40):
                stage.write("t", pa.table({"n": [n], "name": ["secret" if n == 50 else ""]}), partition=n % 4)
            store.commit(stage.finish())
    before, rows = checksums(store), contents(store).drop_columns("_offset").to_pylist()
    assert (len(shared.files()), len(before)) == (3, 12)
    old_objects = objects_in_use(store)
    assert store.delete_rows("t", "n = 50") == 1
    assert len(old_objects & objects_in_use(store)) == 2
    assert len(set(before) & set(checksums(store))) >= 8
    store.erase_replaced("t")
    maintain(store)
    maintain(store)
    assert contents(store).drop_columns("_offset").to_pylist() == [row for row in rows if row["n"] != 50]
    objects = store.context.cold.objects()
    assert [key for key in objects.list("data") if b"secret" in objects.get(key)] == []
    assert_intact(store)


def test_packs_are_shared_if_the_segments_need_several_requests(shared, monkeypatch):
    store = shared.open()
    monkeypatch.setattr(segment_reuse, "_REQUEST_FILES", 8)
    store.create_topic("t", schema={"day": int}, partitions=4)
    for number in range(6):
        with store.stage() as stage:
            for partition in range(4):
                stage.write("t", pa.table({"day": [number] * 10}), partition=partition)
            store.commit(stage.finish())
    rows = contents(store).drop_columns("_offset").to_pylist()
    old_objects = objects_in_use(store)
    store.delete_rows("t", "day = 2")
    assert len(old_objects & objects_in_use(store)) == 5
    assert contents(store).drop_columns("_offset").to_pylist() == [row for row in rows if row["day"] != 2]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_a_file_that_is_committed_just_before_the_swap_is_carried_and_leaves_no_unknown_object(
    shared, monkeypatch, is_rolled_back
):
    store, prepare = shared.open(), Handover.prepare
    load(store, 2)
    monkeypatch.setattr(drafts, "_SMALL_BYTES", 0)

    def prepare_and_commit(handover):
        prepare(handover)
        add_segment(store, day(2))
        if is_rolled_back:
            store.create_subscriber("t", "s")

    monkeypatch.setattr(Handover, "prepare", prepare_and_commit)
    with pytest.raises(jjq.TopicInUse) if is_rolled_back else contextlib.nullcontext():
        store.delete_rows("t", "day = 0")
    assert contents(store)["day"].to_pylist() == sorted(([0] * is_rolled_back + [1, 2]) * 300)
    assert store.context.cold.list_unknown_objects() == []
    assert_intact(store)
