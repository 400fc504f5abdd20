"""A change of bucket or owner must leave an archive that can be restored."""

import json
import shutil

import pytest

import jjq
from jjq import recovery
from jjq.engine.maintenance.run import Maintenance
from jjq.storage.bucket.object_store import ObjectStore
from tests.support.cold import add_segments, evict_everything, history, maintain, numbered, values


@pytest.fixture
def url(tmp_path):
    return tmp_path / "cold"


def restored(url):
    path = url.with_name("restored")
    assert recovery.restore(url, path).lost == []
    with jjq.open(path) as store:
        return {each.name: values(each) for each in store.topics()}


def back_up(store):
    store.close()
    return shutil.copytree(store.path, store.path.with_name("backup"))


def test_bucket_changed_before_the_first_upload_gets_the_topic_files(store, tmp_path):
    topic = history(store, segments=0)
    maintain(store)
    store.set_cold_store(tmp_path / "new")
    add_segments(store, topic, 1)
    maintain(store)
    assert restored(tmp_path / "new") == {"t": numbered(0, 10)}


def test_deleted_topic_file_is_uploaded_again(store, topic, url):
    shutil.rmtree(url / store.id / "topics")
    maintain(store)
    assert restored(url) == {"t": numbered(0, 30)}


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("adopt", [False, True])
@pytest.mark.parametrize("fault", ["object", "sidecar", "length"])
def test_incomplete_copy_of_the_bucket_is_refused(store, topic, url, tmp_path, fault, adopt):
    new = shutil.copytree(url, tmp_path / "new")
    path = next(new.rglob("*.arrow.json" if fault == "sidecar" else "*.arrow"))
    if fault == "length":
        path.write_bytes(b"ARROW1")
    else:
        path.unlink()
    with pytest.raises(jjq.InvalidArgument):
        store.set_cold_store(new, adopt=adopt)
    assert values(topic) == numbered(0, 35)


def test_object_that_was_already_lost_does_not_prevent_a_move(store, topic, url, tmp_path):
    next(url.rglob("*.arrow")).unlink()
    store.set_cold_store(new := shutil.copytree(url, tmp_path / "new"))
    assert store.cold_status()["url"] == new.as_uri()


def test_new_address_must_be_writable(store, topic, url, tmp_path, monkeypatch):
    def refuse(objects, key, _):
        raise objects.unavailable("write", key, "access denied")

    monkeypatch.setattr(ObjectStore, "put", refuse)
    with pytest.raises(jjq.ObjectStoreUnavailable):
        store.set_cold_store(shutil.copytree(url, tmp_path / "new"))
    assert store.cold_status()["url"] == url.as_uri()


@pytest.mark.parametrize("mistake", ["delete", "empty"])
@pytest.mark.slow
def test_backup_that_undoes_a_deletion_can_be_restored(store, topic, url, mistake):
    backup = back_up(store)
    with jjq.open(store.path) as original:
        if mistake == "delete":
            original.delete_topic("t")
        else:
            original.topic("t").empty()
        original.maintain()
    with jjq.open(backup) as adopted:
        adopted.set_cold_store(url, adopt=True)
        maintain(adopted)
    assert restored(url) == {"t": numbered(0, 30)}


@pytest.mark.slow
@pytest.mark.parametrize("diverged", [False, True])
def test_restore_follows_an_adopted_backup_that_reused_offsets(store, topic, url, diverged):
    backup = back_up(store)
    with jjq.open(store.path) as original:
        add_segments(original, original.topic("t"), 2)
        maintain(original)
    with jjq.open(backup) as adopted:
        adopted.set_cold_store(url, adopt=True)
        if diverged:
            adopted.topic("t").push(b"new")
            evict_everything(adopted)
        maintain(adopted)
    assert restored(url) == {"t": [*numbered(0, 35), b"new"] if diverged else numbered(0, 55)}


def test_large_object_is_archived_before_its_record(store, monkeypatch):
    store.create_topic("files").push_file(b"large")
    keys, put = [], ObjectStore.put_many
    monkeypatch.setattr(ObjectStore, "put_many", lambda *given: (keys.extend(given[1]), put(*given)))
    evict_everything(store)
    assert [key.partition("/")[0] for key in keys] == ["objects"] * 2 + ["data"] * 2  # each with its sidecar


def test_next_run_archives_a_new_reference_to_a_large_object(store, url):
    first, second = store.create_topic("a"), store.create_topic("b")
    first.push_file(b"large")
    maintain(store)
    second.push_file(b"large")
    with Maintenance(store.context) as work:
        work.run(thorough=False)
    [sidecar] = url.glob("*/objects/*.json")
    assert json.loads(sidecar.read_text())["topics"] == sorted([first.id, second.id])
