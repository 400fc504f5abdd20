"""At every moment, a restore from the cold store gives a complete version of an overwritten table."""

import itertools
import shutil
import threading

import pyarrow as pa
import pytest

import jjq
from jjq.engine.maintenance.run import Maintenance
from jjq.recovery import restore
from jjq.storage.bucket.object_store import ObjectStore
from tests.support.cold import evict_everything, maintain
from tests.support.kept_topics import keep_earlier_topics
from tests.support.stores import flip


@pytest.fixture
def url(tmp_path):
    return (tmp_path / "bucket").as_uri()


@pytest.fixture
def restored(url, tmp_path):
    """Restores the bucket, and returns the IDs in each visible topic."""
    paths = (tmp_path / f"restored-{number}" for number in itertools.count())

    def tables(source=url):
        path = next(paths)
        assert restore(source, path).lost == []
        with jjq.open(path, maintenance=False) as copy:
            return {topic.name: sorted(topic.read().read_all()["id"].to_pylist()) for topic in copy.topics()}

    return tables


def fill(topic, version):
    topic.push_table(pa.table({"id": [version]}), partition=0, writer_id=topic.id, batch_id=0)
    topic.push({"id": version}, partition=1)
    return topic


def overwrite(store, version):
    return store.swap_topic(fill(store.draft_topic("t", mode="overwrite"), version))


def background_run(store):
    with Maintenance(store.context, stop=threading.Event(), grace_us=0) as work:
        work.run()
    return work.report


@pytest.fixture(autouse=True)
def first_version(store):
    fill(store.create_topic("t", schema={"id": int}, partitions=2), 0)
    evict_everything(store)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(("overwrites", "kept", "deleted"), [(1, 2, 0), (2, 2, 0), (2, 0, 2)])
def test_restore_is_complete_after_every_request(store, restored, tmp_path, monkeypatch, overwrites, kept, deleted):
    keep_earlier_topics(monkeypatch, kept)
    copies, lock = [], threading.RLock()

    def copying(request):
        def send(*arguments):
            with lock:
                request(*arguments)
                copies.append(shutil.copytree(tmp_path / "bucket", tmp_path / f"bucket-{len(copies)}"))

        return send

    for version in range(overwrites):
        overwrite(store, version + 1)
    with monkeypatch.context() as patch:
        for name in ("put", "put_new", "_put_file", "delete"):
            patch.setattr(ObjectStore, name, copying(getattr(ObjectStore, name)))
        report = background_run(store)
    seen = [restored(copy.as_uri())["t"] for copy in copies]
    assert [rows for rows, _ in itertools.groupby(seen)] == [[0, 0], [overwrites] * 2]
    assert (report.errors, report.archived, report.cold_deleted) == ([], 2 * overwrites, deleted)


@pytest.mark.slow
@pytest.mark.parametrize("then", ["erase", "rename", "alter"])
def test_archived_version_stays_while_its_replacement_cannot_be_uploaded(store, restored, then):
    if then == "alter":
        store.alter_topic("t", partitions=3).push_table(pa.table({"id": [9]}), partition=2, writer_id="w", batch_id=0)
    [path] = overwrite(store, 1).directory(0).glob("*.arrow")
    intact, expected = path.read_bytes(), {"t": [1, 1], "other": []}
    flip(path, 100)
    if then != "alter":
        store.erase_replaced("t")
    if then == "rename":
        store.rename_topic("t", "u")
        store.create_topic("t", schema={"id": int})
        expected |= {"t": [], "u": [1, 1]}
    store.create_topic("other", schema={"id": int})
    assert store.maintain(grace_us=0).errors
    assert restored() == {"t": [0, 0], "other": []}
    path.write_bytes(intact)
    assert maintain(store).cold_deleted == (0 if then == "alter" else 2)
    assert restored() == expected


@pytest.mark.slow
def test_revert_is_archived(store, restored):
    overwrite(store, 1)
    background_run(store)
    store.revert_topic("t")
    background_run(store)
    assert restored() == {"t": [0, 0]}


def test_evicted_large_object_survives_an_overwrite_and_a_restore(store, url, tmp_path):
    topic = store.create_topic("files")
    topic.push_file(b"contents", "name")
    evict_everything(store)
    [record] = topic.records(topic.plan(0, 0, 1))
    draft = store.draft_topic("files", mode="overwrite")
    draft.push(record.value, headers=record.headers)
    store.swap_topic(draft)
    store.erase_replaced("files")
    maintain(store)
    restore(url, tmp_path / "restored", adopt=True)
    with jjq.open(tmp_path / "restored", maintenance=False) as copy:
        maintain(copy)
        with copy.open_object(record) as stream:
            assert stream.read() == b"contents"
