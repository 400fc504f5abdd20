"""A vacuum finds every file that its table has left, and the links that lead to those files end with them."""

import contextlib
import io
import threading
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest

import jjq
from jjq.engine import erasure
from jjq.engine.maintenance import claims
from jjq.recovery import repair
from jjq.storage.bucket.object_store import ObjectStore
from tests.support.bucket_check import assert_collected, bucket_problems
from tests.support.maintenance import paused
from tests.support.remains import find_remains
from tests.support.shared import local_shared

SCHEMA = {"id": int, "name": str}
ANN = {"id": 1, "name": "<ann>"}
BOB = {"id": 2, "name": "<bob>"}
only_shared = pytest.mark.parametrize("store", [pytest.param("shared", marks=pytest.mark.slow)], indirect=True)


class Killed(BaseException):
    pass


def kill(*_, **__):
    raise Killed


@pytest.fixture(params=["directory", "cold", pytest.param("shared", marks=pytest.mark.slow)])
def store(request, tmp_path):
    with contextlib.ExitStack() as opened:
        if request.param == "shared":
            yield opened.enter_context(local_shared(request.getfixturevalue("database"), tmp_path / "bucket")).open()
        else:
            store = opened.enter_context(jjq.open(tmp_path / "store", maintenance=False))
            if request.param == "cold":
                store.set_cold_store((tmp_path / "bucket").as_uri())
            yield store


@pytest.fixture
def stored_names(store, tmp_path):
    """A function that returns the names which any byte of the store or its bucket has."""
    return lambda: {name.decode() for name in find_remains(store, [tmp_path], rb"<(ann|bob|cy|file)>")}


def create(store, name="t", **settings):
    return store.create_topic(name, schema=SCHEMA, sync="none", **settings)


def commit(store, topic, *rows):
    """Writes a sealed file, which a shared store uploads."""
    store.commit(stage(store, topic, *rows))


def stage(store, topic, *rows, owner=None, statement_id=None):
    with store.backend.stage(0, owner, 0, statement_id) as new_stage:
        new_stage.write(topic, pa.Table.from_pylist(list(rows)))
        return new_stage.finish()


def discard_a_draft(store, name="t"):
    draft = store.draft_topic(name, schema=SCHEMA)
    commit(store, draft, ANN)
    store.maintain()
    store.delete_topic(draft.name)


def count_links(store):
    driver = store.context.catalog.driver
    schema_prefix = f'"{driver.schema}".' if "://" in store.location else ""
    with driver.snapshot() as tx:
        queries = (f"SELECT COUNT(*) FROM {schema_prefix}{table}" for table in ("topic_links", "object_links"))
        return [tx.connection.execute(query).fetchone()[0] for query in queries]


@pytest.mark.sampled(4, fast=2, each="store")
@pytest.mark.parametrize("is_renamed", [False, True])
@pytest.mark.parametrize("has_topic", [False, True])
def test_files_of_a_discarded_draft_go(store, stored_names, has_topic, is_renamed):
    if has_topic:
        create(store)
    discard_a_draft(store)
    if not has_topic:
        create(store)
    commit(store, store.topic("t"), BOB)
    name = store.rename_topic("t", "u").name if is_renamed else "t"
    assert stored_names() == {"ann", "bob"}

    store.vacuum(name, 0)

    assert stored_names() == {"bob"}


@pytest.mark.slow
@pytest.mark.sampled(3, each="store")
@pytest.mark.parametrize("has_object", [False, True])
def test_files_of_a_topic_that_no_version_names_go(store, stored_names, monkeypatch, has_object):
    topic = create(store)
    commit(store, topic, ANN, BOB)
    if has_object:
        topic.push_file(io.BytesIO(b"<file>"), ANN)
    store.maintain()
    store.overwrite_topic("t", [BOB])
    store.overwrite_topic("t", [BOB])
    store.erase_replaced("t")
    store.maintain()
    catalog = store.context.catalog
    catalog.driver.run("drop_versions", durable=False, origin=catalog.topic("t").table_id)
    assert "ann" in stored_names()

    store.vacuum("t", 0)

    assert stored_names() == {"bob"}


@pytest.mark.sampled(2, fast=1)
def test_rename_that_was_killed_leaves_no_draft_behind(store, stored_names, monkeypatch):
    commit(store, create(store), BOB)
    commit(store, store.draft_topic("t", mode="overwrite"), ANN)
    with monkeypatch.context() as patch:
        patch.setattr(erasure, "erase_left_behind", kill)
        with pytest.raises(Killed):
            store.rename_topic("t", "u")
    assert stored_names() == {"ann", "bob"}

    store.vacuum("u", 0)

    assert stored_names() == {"bob"}


@pytest.mark.sampled(2, fast=1)
def test_renamed_table_keeps_its_files_from_the_vacuum_of_its_old_name(store, stored_names):
    create(store)
    discard_a_draft(store)
    store.rename_topic("t", "u")
    create(store)
    store.vacuum("t", 0)
    assert stored_names() == {"ann"}


@pytest.mark.sampled(2, fast=1)
def test_files_of_a_deleted_table_go_once_it_is_older_than_the_period(store, stored_names):
    commit(store, create(store), ANN)
    store.delete_topic("t")
    create(store)
    store.vacuum("t", 1)
    assert stored_names() == {"ann"}
    store.vacuum("t", 0)
    assert stored_names() == set()


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("key", [None, "id"])
def test_object_of_a_push_that_died_after_its_append_goes(store, stored_names, monkeypatch, key):
    topic = create(store, key=key)
    topic.push(BOB)
    with monkeypatch.context() as patch:
        patch.setattr(store.context.catalog.objects, "set_position", lambda *_: None)
        topic.push_file(io.BytesIO(b"<file>"), ANN)
    store.delete_rows("t", "id = 1")

    store.vacuum("t", 0)

    assert stored_names() == {"bob"}


@pytest.mark.slow
@pytest.mark.parametrize("store", ["cold"], indirect=True)
def test_push_that_died_before_storing_its_object_does_not_stop_a_vacuum(store, stored_names):
    topic = create(store)
    commit(store, topic, ANN, BOB)
    store.maintain()
    store.context.catalog.objects.reserve("1" * 32, "2" * 64, 6, topic.id, store.context.now_us())
    store.delete_rows("t", "id = 1")

    store.vacuum("t", 0)

    assert stored_names() == {"bob"}
    assert store.list_objects() == []


@pytest.mark.slow
def test_links_end_with_their_last_file(store):
    topic = create(store)
    topic.push_file(io.BytesIO(b"<file>"), ANN)
    commit(store, topic, BOB)
    discard_a_draft(store)
    store.delete_rows("t", "id = 1")
    store.erase_replaced("t")
    store.maintain()
    store.context.catalog.links.drop_spent(store.context.now_us())
    assert count_links(store) == [2, int(store.context.cold.is_set())]

    store.maintain(grace_us=0)

    assert count_links(store) == [0, 0]
    assert store.topic("t").read().read_all()["id"].to_pylist() == [2]


@pytest.mark.slow
@pytest.mark.parametrize("store", ["directory"], indirect=True)
def test_repair_restores_the_links(store, stored_names, tmp_path):
    create(store)
    discard_a_draft(store)
    store.close()
    for path in (tmp_path / "store").glob("catalog*"):
        path.unlink()
    repair(tmp_path / "store")
    with jjq.open(tmp_path / "store", maintenance=False) as repaired:
        repaired.vacuum("t", 0)
    assert stored_names() == set()


@only_shared
def test_uploads_of_deleted_topics_go_and_those_of_running_writes_stay(store, stored_names):
    topic = create(store)
    commit(store, topic, ANN)
    late_files = stage(store, topic, ANN)
    stage(store, store.draft_topic("t", mode="overwrite"), ANN)
    stream_files = stage(store, topic, BOB, owner=("stream", 0), statement_id="0" * 32)
    store.delete_rows("t", "id = 1")
    load_files = stage(store, store.topic("t"), {"id": 3, "name": "<cy>"})

    store.vacuum("t", 0)

    assert stored_names() == {"bob", "cy"}
    with pytest.raises(jjq.StagedFileMissing):
        store.commit(late_files)
    store.commit(stream_files, writer_id="stream", batch_id=0)
    store.commit(load_files)
    assert store.topic("t").read().read_all()["id"].to_pylist() == [2, 3]


@only_shared
def test_write_that_began_within_the_period_outlasts_its_topic(store):
    topic = create(store)
    commit(store, topic, ANN)
    files = stage(store, topic, BOB)
    store.delete_rows("t", "id = 1")
    store.erase_replaced("t")
    store.vacuum("t", 1)
    store.maintain(grace_us=0)
    store.commit(files)
    assert store.topic("t").read().read_all()["id"].to_pylist() == [2]


@only_shared
def test_maintenance_removes_the_uploads_of_a_discarded_draft(store, stored_names):
    create(store)
    stage(store, store.draft_topic("t", mode="overwrite"), ANN)
    store.erase_replaced("t")
    store.maintain()
    assert stored_names() == {"ann"}
    store.maintain(grace_us=0)
    assert stored_names() == set()
    store.maintain(grace_us=0)
    assert_collected(store)
    assert count_links(store) == [0, 0]


@only_shared
def test_upload_that_ends_after_the_vacuum_is_not_forgotten(store, stored_names, monkeypatch):
    create(store)
    put_many = ObjectStore.put_many

    def vacuum_and_put(objects, sources):
        monkeypatch.setattr(ObjectStore, "put_many", put_many)
        store.vacuum("t", 0)
        put_many(objects, sources)

    draft = store.draft_topic("t", mode="overwrite")
    monkeypatch.setattr(ObjectStore, "put_many", vacuum_and_put)
    stage(store, draft, ANN)
    assert stored_names() == {"ann"}
    assert bucket_problems(store) == []

    store.vacuum("t", 0)

    assert stored_names() == set()


@pytest.mark.slow
@pytest.mark.parametrize("store", ["directory", "shared"], indirect=True)
def test_output_of_a_killed_rewrite_goes(store, stored_names, monkeypatch):
    topic = create(store, key="id")
    topic.push_many([ANN, BOB])
    store.alter_topic("t", comment="closes the segment")
    persist_rewrites = store.context.sink.persist_rewrites

    def persist_and_die(rewrites):
        persist_rewrites(rewrites)
        raise Killed

    with monkeypatch.context() as patch:
        patch.setattr(store.context.sink, "persist_rewrites", persist_and_die)
        patch.setattr(store.context.sink, "discard_rewrite", lambda *_: None)
        with pytest.raises(Killed):
            store.maintain()
    topic.delete(1)

    store.vacuum("t", 0)

    assert stored_names() == {"bob"}


@only_shared
def test_vacuum_waits_for_a_running_rewrite(store, monkeypatch):
    create(store).push(BOB)
    store.alter_topic("t", comment="closes the segment")
    with ThreadPoolExecutor(1) as pool, paused(store) as maintenance:
        is_waiting = threading.Event()
        await_release = claims.await_release
        monkeypatch.setattr(claims, "await_release", lambda *arguments: is_waiting.set() or await_release(*arguments))
        vacuum = pool.submit(store.vacuum, "t", 0)
        assert is_waiting.wait(60)
    vacuum.result()
    assert maintenance.result().errors == []
    assert [segment.state for segment in store.topic("t").segments()] == ["sealed"]
