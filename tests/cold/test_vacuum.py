"""A vacuum removes a table's obsolete objects from the bucket, and leaves those of other tables."""

import contextlib
import io

import pyarrow as pa
import pytest

import jjq
from jjq.recovery import restore
from jjq.storage.bucket.object_store import ObjectStore
from tests.support.cold import evict_everything
from tests.support.shared import local_shared
from tests.support.tables import files_with


@pytest.fixture(params=["cold", pytest.param("shared", marks=pytest.mark.slow)])
def store(request, tmp_path):
    """A store whose bucket is the directory `bucket`."""
    with contextlib.ExitStack() as opened:
        if request.param == "shared":
            yield opened.enter_context(local_shared(request.getfixturevalue("database"), tmp_path / "bucket")).open()
        else:
            store = opened.enter_context(jjq.open(tmp_path / "store", maintenance=False))
            store.set_cold_store((tmp_path / "bucket").as_uri())
            yield store


def fill(store, name, key):
    """Stores rows and a large object in the bucket, and deletes the row and the object of ID 1."""
    topic = store.create_topic(name, schema={"id": int, "name": str}, key=key, partitions=3, compression=None)
    rows = pa.table({"id": range(2, 10), "name": [f"<{name} {number}>" for number in range(2, 10)]})
    topic.push_file(io.BytesIO(f"<{name} 1> file".encode()), {"id": 1, "name": f"<{name} 1>"})
    topic.push_table(rows, key="id", writer_id=name, batch_id=0)  # a shared store puts these files in one pack
    store.alter_topic(name, comment="closes the segments")
    store.maintain()
    store.delete_rows(name, "id <= 2")


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("key", ["id", None])
def test_only_the_objects_of_the_table_go(store, tmp_path, key):
    fill(store, "t", key)
    fill(store, "other", None)
    store.erase_replaced("other")
    assert files_with(tmp_path / "bucket", b"<t 1> file") != []

    store.vacuum("t", 0)

    assert files_with(tmp_path, b"<t 1>") == []
    assert files_with(tmp_path, b"<t 2>") == []
    assert files_with(tmp_path / "bucket", b"<other 1> file") != []
    assert files_with(tmp_path / "bucket", b"<other 2>") != []
    assert sorted(store.topic("t").read(latest_by_key=bool(key)).read_all()["id"].to_pylist()) == [*range(3, 10)]
    assert store.verify().problems == []


@pytest.mark.slow
@pytest.mark.parametrize("store", ["cold"], indirect=True)
@pytest.mark.parametrize("key", ["id", None])
def test_bucket_restores_the_table_after_a_vacuum(store, tmp_path, key):
    fill(store, "t", key)
    evict_everything(store)
    store.vacuum("t", 0)
    assert restore((tmp_path / "bucket").as_uri(), tmp_path / "restored").lost == []
    with jjq.open(tmp_path / "restored", maintenance=False) as restored:
        rows = restored.topic("t").read(latest_by_key=bool(key)).read_all()
        assert sorted(rows["id"].to_pylist()) == [*range(3, 10)]


@pytest.mark.sampled(1)
def test_vacuum_fails_while_its_objects_cannot_be_deleted(store, tmp_path, monkeypatch):
    def refuse(*_):
        raise jjq.ObjectStoreUnavailable("the bucket is down")

    fill(store, "t", "id")
    with monkeypatch.context() as patch:
        patch.setattr(ObjectStore, "delete_many", refuse)
        with pytest.raises(jjq.StoreError):
            store.vacuum("t", 0)
    store.vacuum("t", 0)
    assert files_with(tmp_path, b"<t 1>") == []


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("swapped", ["t", "other"])
def test_vacuum_right_after_a_swap_of_pushed_rows(store, tmp_path, swapped):
    fill(store, "t", None)
    fill(store, "other", None)
    draft = store.draft_topic(swapped, mode="overwrite")
    draft.push({"id": 20, "name": "new"})
    store.swap_topic(draft)

    store.vacuum("t", 0)

    assert files_with(tmp_path, b"<t 2>") == []
    assert store.topic(swapped).read().read_all()["id"].to_pylist() == [20]
    assert store.verify().problems == []
