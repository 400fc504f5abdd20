"""A base is data: it is archived, verified, repaired, restored and migrated. What it replaces is erased."""

import io
import threading
import time

import pyarrow as pa
import pytest

import jjq
from jjq import migration, recovery
from jjq.engine.maintenance.run import Maintenance
from tests.support.cold import maintain
from tests.support.stores import assert_intact, flip
from tests.support.tables import eager_snapshots, files_with, pass_history, snapshot_paths  # noqa: F401

pytestmark = pytest.mark.usefixtures("eager_snapshots")
SCHEMA = {"id": str, "text": str, "n": int}
ROWS = [{"id": f"k{n}", "text": f"row {n:02}", "n": n} for n in range(20)]


def open_store(path):
    return jjq.open(path, maintenance=False)


def table(location, **options):
    with open_store(location) as store:
        return store.topic("t").table(**options).to_pylist()


def fill(store):
    topic = store.create_topic("t", schema=SCHEMA, key="id", history="1 day", compression=None)
    topic.push_many([row | {"text": "old"} for row in ROWS] + ROWS[:-1])
    pass_history(store)
    topic.push(ROWS[-1])
    store.alter_topic("t", sync="always")  # closes the segment, so that it is archived
    maintain(store)


@pytest.fixture
def path(tmp_path):
    with open_store(tmp_path / "store") as store:
        fill(store)
    return tmp_path / "store"


@pytest.fixture
def cold(path, tmp_path):
    with open_store(path) as store:
        store.set_cold_store((tmp_path / "cold").as_uri())
        maintain(store)
    return tmp_path / "cold"


def base_file(directory):
    (found,) = files_with(directory, b"jjq-snapshot")
    return found


def spoil(file, text=b"row 05"):
    flip(file, file.read_bytes().index(text))


def write_secrets(store, **settings):
    """The secret is a key, a value and a header, in appended, staged and snapshotted records, and in a large object."""
    topic = store.create_topic("t", schema=SCHEMA, key="id", history="200 ms", compression=None, **settings)
    secret = {"id": "SECRET key", "text": "SECRET text", "n": 1}
    topic.push_many([secret, *ROWS, {"id": "replaced", "text": "SECRET too", "n": 1}])
    topic.push_table(pa.Table.from_pylist([secret] * 10), writer_id="w", batch_id=0)
    topic.push_file(io.BytesIO(b"SECRET file"), secret, headers={"h": "SECRET header"})
    maintain(store)
    time.sleep(0.2)
    maintain(store)
    assert topic.get("SECRET key") == secret
    topic.push({"id": "replaced", "n": 2})
    topic.delete(secret)
    time.sleep(0.2)
    maintain(store)
    assert (len(topic.table()), topic.get("SECRET key")) == (21, None)
    assert_intact(store)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("settings", [{}, {"sequence_by": "n", "partitions": 2}], ids=str)
@pytest.mark.slow
def test_a_deleted_value_leaves_an_idle_directory_and_its_cold_store(tmp_path, settings):
    with open_store(tmp_path / "store") as store:
        store.set_cold_store((tmp_path / "cold").as_uri())
        write_secrets(store, **settings)
        assert files_with(tmp_path, b"SECRET") == []
        assert files_with(tmp_path / "cold", b"row 05")


def test_the_padding_of_a_row_has_nothing_of_its_deleted_neighbour(tmp_path):
    with open_store(tmp_path) as store:
        topic = store.create_topic("t", schema=SCHEMA, key="id", history="1 day")
        topic.push_many([{"id": "a", "text": "x"}, {"id": "b", "text": "SECRET" * 20}])
        topic.delete("b")
        pass_history(store)
    assert files_with(tmp_path, b"SECRET") == []


@pytest.mark.slow
def test_a_deleted_value_leaves_a_shared_store(shared):
    with open_store(shared.url) as store:
        write_secrets(store, sequence_by="n")
        objects, driver = store.context.cold.objects(), store.context.storage.driver
        stored = b"".join(objects.get(key) for folder in ("data", "objects") for key in objects.list(folder))
        with driver.write() as tx:
            for (name,) in tx.connection.execute(
                "SELECT tablename FROM pg_tables WHERE schemaname = %s", [driver.schema]
            ).fetchall():
                stored += repr(tx.connection.execute(f'SELECT * FROM "{driver.schema}".{name}').fetchall()).encode()
    assert b"row 05" in stored
    assert b"SECRET" not in stored


@pytest.mark.slow
def test_background_runs_rewrite_a_base_once_in_a_seventh_of_the_history(tmp_path):
    with open_store(tmp_path) as store:
        fill(store)
        created, hour = store.topic("t").table_snapshots()[0].created_at, 3_600_000_000
        for hours, written in ((23, 0), (25, 1)):
            with Maintenance(store.context, now=created + hours * hour, stop=threading.Event()) as work:
                work.run()
            assert (work.report.snapshots, work.report.errors) == (written, [])


@pytest.mark.slow
def test_restore_finds_the_base(cold, tmp_path):
    recovery.restore(cold.as_uri(), tmp_path / "restored")
    assert table(tmp_path / "restored") == ROWS
    assert_intact(tmp_path / "restored")


@pytest.mark.slow
def test_restore_uses_the_old_base_until_the_new_one_is_archived(path, cold, tmp_path):
    with open_store(path) as store:
        store.topic("t").delete("k0")
        store.alter_topic("t", history="1 ms")
        time.sleep(0.003)
        with Maintenance(store.context, grace_us=0) as work:
            work._drop_history(store.context.catalog.topics())
        (new,) = (each for each in snapshot_paths(store) if each.stem == store.topic("t").table_snapshots()[0].uuid)
        spoil(new)
        assert store.maintain(grace_us=0).errors
    recovery.restore(cold.as_uri(), tmp_path / "restored")
    assert table(tmp_path / "restored") == ROWS


@pytest.mark.parametrize("lost", ["catalog*.db*", "catalog.db*", "topics/*/topic.json"])
@pytest.mark.slow
def test_a_rebuilt_catalog_has_the_base(path, cold, lost):
    for file in [*path.glob(lost), *path.glob("catalog.db*")]:
        file.unlink(missing_ok=True)
    report = recovery.repair(path)
    assert (report.lost, report.gone, table(path)) == ([], [], ROWS)
    with open_store(path) as store:
        maintain(store)
        assert assert_intact(store).unknown == []


@pytest.mark.slow
def test_a_catalog_rebuilt_from_an_outdated_start_has_the_latest_base(path):
    base = base_file(path)
    outdated = {
        file: file.read_bytes() for file in [*base.parent.glob(f"{base.stem}.*"), *path.glob("topics/*/topic.json")]
    }
    with open_store(path) as store:
        store.topic("t").delete("k0")
        pass_history(store)
    for file, content in outdated.items():
        file.write_bytes(content)
    for file in path.glob("catalog*.db*"):
        file.unlink()
    report = recovery.repair(path)
    assert (report.lost, report.gone, table(path)) == ([], [], ROWS[1:])


@pytest.mark.slow
@pytest.mark.parametrize("copy", ["store", "cold"])
def test_repair_keeps_the_intact_copy(path, cold, tmp_path, copy):
    spoil(base_file(tmp_path / copy))
    assert [each.code for each in recovery.verify(path).problems] == ["damaged"]
    assert (recovery.repair(path).gone, table(path)) == ([], ROWS)
    with open_store(path) as store:
        maintain(store)
        assert_intact(store)


def test_a_damaged_base_fails_reads_until_it_is_repaired(path):
    spoil(base_file(path))
    with pytest.raises(jjq.DamagedSegment):
        table(path)
    assert len(recovery.repair(path).gone) == 1
    assert_intact(path)
    with pytest.raises(jjq.DataLoss):
        table(path)
    kept = table(path, on_data_loss="skip")
    assert (len(kept), [row for row in ROWS if row in kept]) == (16, kept)


def test_a_damaged_footer_loses_no_row(path):
    spoil(base_file(path), b"jjq-snapshot")
    assert (recovery.repair(path).gone, table(path)) == ([], ROWS)


@pytest.mark.slow
def test_lost_records_above_the_base_stay_reported(path):
    (segment,) = (each for each in files_with(path / "topics", b"row 19") if each.suffix == ".arrow")
    segment.unlink()
    assert len(recovery.repair(path).lost) == 1
    with open_store(path) as store:
        pass_history(store)
    with pytest.raises(jjq.DataLoss):
        table(path)
    assert [row["text"] for row in table(path, on_data_loss="skip")] == ["old", *(row["text"] for row in ROWS[:-1])]


@pytest.mark.slow
def test_a_base_is_migrated_and_repaired_in_a_shared_store(path, database, bucket):
    migration.migrate(path, database.url, data=bucket.url)
    assert table(database.url) == ROWS
    assert_intact(database.url)
    (key,) = (key for key in bucket.sizes() if b"jjq-snapshot" in bucket.get(key))
    bucket.put(key, bucket.get(key).replace(b"row 05", b"row 55"))
    assert [each.code for each in recovery.verify(database.url).problems] == ["damaged"]
    assert len(recovery.repair(database.url).gone) == 1
    assert len(table(database.url, on_data_loss="skip")) == 16
    assert_intact(database.url)
