"""A release's Debezium pipe, corrected topics and compressed nested columns keep working in both kinds of store."""

import pyarrow as pa
import pytest

import jjq
from tests.compat.cases import releases_since
from tests.compat.harness import V0_6, V0_18
from tests.compat.mirrored_fixture import CODECS, nested_rows
from tests.support.debezium import COLUMNS, UNCHANGED, Table
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", releases_since(V0_6))


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def store(request, release, tmp_path):
    if request.param == "shared":
        servers = map(request.getfixturevalue, ("database", "bucket"))
        location = release.restore("mirrored_shared_store", tmp_path, *servers)
    else:
        location = release.unpack("mirrored_store", tmp_path) / "store"
    with jjq.open(location, maintenance=False) as opened:
        opened.create_topic("unused")  # the first write to a restored database starts new lineages
        yield opened
    assert_intact(location)


def current(store):
    return store.sql("SELECT id, n, note FROM orders ORDER BY id").fetchall()


def test_debezium_pipe_continues_and_can_be_rebuilt(store):
    assert current(store) == [(1, 10, "changed"), (3, 3, "note 3")]
    source = Table(store.topic("events"), COLUMNS)
    source.lsn = 2000
    source.update(id=1, n=11, note=UNCHANGED)
    source.delete(id=3)
    store.run_pipes()
    assert current(store) == [(1, 11, "changed")]
    store.rebuild_pipe("orders")
    assert current(store) == [(1, 11, "changed")]


@pytest.mark.parametrize("name", ["log", "keyed"])
@pytest.mark.slow
@pytest.mark.sampled(2, each="release")
def test_correction_keeps_metadata_and_can_be_undone(release, store, name):
    topic, query = store.topic(name), f"SELECT id FROM {name} ORDER BY id"
    assert store.sql(query).fetchall() == [(1,), (3,)]
    offset = 2 if topic.key or release >= V0_18 else 1  # Earlier corrections numbered the records from 0.
    record = next(topic.records(topic.plan(0, offset, offset + 1)))
    assert dict(record.headers)["by"] == b"camera"
    with store.open_object(record) as stream:
        assert stream.read() == b"content"
    if topic.key:
        store.restore_topic(name, {0: 3})
    else:
        store.revert_topic(name)
    assert store.sql(query).fetchall() == [(1,), (2,), (3,)]


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.slow
@pytest.mark.sampled(2, each="release")
def test_nested_columns_are_read_beside_new_files_and_after_maintenance(store, codec):
    topic, rows = store.topic(codec), nested_rows(0, 5100)
    with store.stage() as stage:
        stage.write(topic, pa.Table.from_pylist(rows[5000:], topic.schema))
        store.commit(stage.finish())
    for _ in range(2):
        assert topic.read(metadata=[]).read_all().to_pylist() == rows
        wide = topic.read(columns=["id"], where="device.screen.width >= 4000").read_all()
        assert wide["id"].to_pylist() == [n for n in range(4000, 5100) if n % 5 and n % 7]
        assert store.maintain(grace_us=0).errors == []
