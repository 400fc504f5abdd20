"""A correction in a shared store copies the unchanged files within the bucket."""

import contextlib

import pyarrow as pa
import pytest

import jjq
from jjq.engine.swaps import drafts
from jjq.engine.swaps.continuation import Handover
from jjq.plans import segment_reuse
from jjq.storage.bucket.object_client import ObjectClient
from jjq.storage.bucket.object_store import ObjectStore
from tests.support.cold import maintain
from tests.support.kept_segments import add_segment, checksums, contents, day, load
from tests.support.stores import assert_intact

pytestmark = pytest.mark.slow


def test_a_pack_is_copied_only_if_all_of_its_parts_are_kept(shared, monkeypatch):
    store, copied, copy_many = shared.open(), [], ObjectStore.copy_many
    monkeypatch.setattr(ObjectStore, "copy_many", lambda self, keys: (copied.extend(keys), copy_many(self, keys))[1])
    store.create_topic("t", schema={"n": int, "name": str}, partitions=4, compression=None)
    for first in 0, 40, 80:
        with store.stage() as stage:
            for n in range(first, first + 40):
                stage.write("t", pa.table({"n": [n], "name": ["secret" if n == 50 else ""]}), partition=n % 4)
            store.commit(stage.finish())
    before, rows = checksums(store), contents(store).drop_columns("_offset").to_pylist()
    assert (len(shared.files()), len(before)) == (3, 12)
    assert store.delete_rows("t", "n = 50") == 1
    assert len(copied) == 2
    assert len(set(before) & set(checksums(store))) >= 8
    store.erase_replaced("t")
    maintain(store)
    maintain(store)
    assert contents(store).drop_columns("_offset").to_pylist() == [row for row in rows if row["n"] != 50]
    objects = store.context.cold.objects()
    assert [key for key in objects.list("data") if b"secret" in objects.get(key)] == []
    assert_intact(store)


def test_packs_are_copied_if_the_segments_need_several_requests(shared, monkeypatch):
    store, copied, copy_many = shared.open(), [], ObjectStore.copy_many
    monkeypatch.setattr(ObjectStore, "copy_many", lambda self, keys: (copied.extend(keys), copy_many(self, keys))[1])
    monkeypatch.setattr(segment_reuse, "_REQUEST_FILES", 8)
    store.create_topic("t", schema={"day": int}, partitions=4)
    for number in range(6):
        with store.stage() as stage:
            for partition in range(4):
                stage.write("t", pa.table({"day": [number] * 10}), partition=partition)
            store.commit(stage.finish())
    rows = contents(store).drop_columns("_offset").to_pylist()
    store.delete_rows("t", "day = 2")
    assert len(copied) == 5
    assert contents(store).drop_columns("_offset").to_pylist() == [row for row in rows if row["day"] != 2]


@pytest.mark.parametrize("kind", ["shared", "evicted"])
def test_only_the_segment_whose_copy_is_refused_is_rewritten(request, tmp_path, monkeypatch, kind):
    url = request.getfixturevalue("shared").url if kind == "shared" else tmp_path / "store"
    with jjq.open(url, maintenance=False) as store:
        if kind == "evicted":
            store.set_cold_store(tmp_path / "bucket")
        refused = load(store, 4, local_retention_bytes=0).segments()[2].path.rpartition("/")[2]
        copy, stage_records, rewritten = ObjectClient.copy, drafts.stage_records, []

        def copy_others(client, source, path):
            if source.endswith(refused):
                raise OSError("the copy source is too large")
            copy(client, source, path)

        def stage_and_count(new_stage, topic, batches, files):
            stage_records(new_stage, topic, batches, files)
            rewritten[:] = [file.rows for file in files]

        monkeypatch.setattr(ObjectClient, "copy", copy_others)
        monkeypatch.setattr(drafts, "stage_records", stage_and_count)
        store.delete_rows("t", "day = 0")
        assert (rewritten, contents(store)["day"].to_pylist()) == ([300], sorted([1, 2, 3] * 300))
        assert_intact(store)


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
