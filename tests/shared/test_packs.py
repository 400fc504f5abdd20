"""The small files of a write share one object, which is read in ranges and deleted with its last part."""

import pickle
import shutil
from collections import Counter
from dataclasses import replace

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from jjq.base.clock import now_us
from jjq.config import DAY_US
from jjq.engine.maintenance.run import Maintenance
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from jjq.storage.bucket import pack_downloads, packs
from jjq.storage.bucket.cold import staged_key
from pyspark_jjq import DefaultSource
from tests.support import clouds, readers
from tests.support.costs import WIDTHS
from tests.support.shared import LARGE, Shared, local_shared, values

pytestmark = pytest.mark.slow

KEYS = [b"key %d" % number for number in range(1000)]
HOUR_US = DAY_US // 24


@pytest.fixture
def local(shared_database, tmp_path):
    with local_shared(shared_database, tmp_path / "data") as shared:
        yield shared


@pytest.fixture
def store(local):
    return local.open()


@pytest.fixture
def objects(tmp_path):
    return lambda: sorted((tmp_path / "data").glob("*/data/*"))


@pytest.fixture
def relayed(shared_database, minio, bucket):
    with clouds.Relay(minio.port) as relay, Shared(shared_database, bucket.through(relay.port)) as shared:
        relay.store_url = shared.url
        yield shared.open(), relay


def stage(store, *topics, keys=KEYS):
    with store.stage() as staging:
        for topic in topics:
            staging.write(topic, pa.table({"value": keys}), key="value")
        return staging.finish()


def maintain(store, later_us=0, **options):
    with Maintenance(store.context, now=now_us() + later_us, **options) as work:
        work.run()
    assert work.report.errors == []
    return work.report


def assert_intact(store):
    report = store.verify()
    assert (report.problems, report.unknown) == ([], [])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("partitions", WIDTHS)
def test_requests_do_not_depend_on_the_number_of_partitions(relayed, partitions):
    store, relay = relayed

    def requests():
        found = Counter(each.method for each in relay.requests if ".pack" in each.path or ".arrow" in each.path)
        relay.requests.clear()
        return found

    topic = store.create_topic("t", partitions=partitions)
    relay.requests.clear()
    tasks = [stage(store, topic) for _ in range(8)]
    assert len(relay.requests) == 8 * 3  # each also checks that the bucket is there
    assert requests() == {"PUT": 8, "HEAD": 8}
    store.commit([file for files in tasks for file in files])
    assert requests() == {"HEAD": 8}
    assert maintain(store).compacted == 8 * partitions
    assert requests() == {"GET": 8, "PUT": partitions, "HEAD": 8 + partitions}
    assert maintain(store, 2 * DAY_US).removed == 8
    assert requests() == {"HEAD": 8, "DELETE": 8}
    assert sorted(values(topic)) == sorted(KEYS * 8)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("through_broker", [False, True])
def test_spark_tasks_fetch_only_their_parts(relayed, tmp_path, through_broker):
    store, relay = relayed
    staged = stage(store, store.create_topic("t", partitions=4))
    store.commit(staged)
    settings = ServerSettings(store=tmp_path, flight_port=0)
    server = FlightServer(store, settings, Guard(settings))
    place = {"broker": f"jjq://127.0.0.1:{server.start()}"}
    try:
        source = DefaultSource({"topic": "t", **(place if through_broker else {"url": relay.store_url})})
        reader = source.reader(source.schema())
        relay.requests.clear()
        assert sorted(readers.values(reader, reader.partitions())) == sorted(KEYS)
    finally:
        readers.close_stores()
        server.stop(30)
    assert store.stats()["hot"]["segments"] == []  # the broker read nothing
    ranges = {
        f"bytes={part.start}-{part.start + part.length - 1}"
        for part in map(packs.locate_member, map(staged_key, staged))
    }
    assert Counter(each.headers["Range"] for each in relay.requests if ".pack" in each.path) == {None: 4} | Counter(
        ranges
    )


def test_parts_are_arrow_files_and_each_topic_has_its_own_pack(store, objects):
    topics = [store.create_topic(name, partitions=4) for name in "ab"]
    staged = stage(store, *topics)
    store.commit([jjq.StagedFile.from_json(each.to_json()) for each in pickle.loads(pickle.dumps(staged))])
    assert [each.suffix for each in objects()] == [".pack"] * 2
    assert len({each.uuid[:8] for each in staged}) == 8
    for each in topics[0].segments():
        part = packs.locate_member(each.path)
        (path,) = (path for path in objects() if part.pack.endswith(path.name))
        table = pa.ipc.open_file(path.read_bytes()[part.start :][: part.length]).read_all()
        assert table["value"].to_pylist() == values(topics[0], partitions=[each.partition])
    assert_intact(store)


def test_large_files_and_full_packs(store, objects, monkeypatch):
    monkeypatch.setattr(packs, "MEMBER_BYTES", 20_000)
    monkeypatch.setattr(packs, "PACK_BYTES", 40_000)
    topic = store.create_topic("t", partitions=6, compression=None)
    rows = [b"%d" % number * (50_000 if number == 2 else 15_000) for number in range(6)]
    with store.stage() as staging:
        for number, value in enumerate(rows):
            staging.write(topic, pa.table({"value": [value]}), partition=number)
        store.commit(staging.finish())
    assert Counter(each.suffix for each in objects()) == {".pack": 2, ".arrow": 2}
    assert values(topic) == rows


def test_a_large_push_and_a_schema_change_use_packs(store, objects):
    plain, rows = store.create_topic("plain", partitions=4), [LARGE + key for key in KEYS[:16]]
    plain.push_many(rows, keys=KEYS[:16])
    typed = store.create_topic("typed", partitions=4, schema={"id": int})
    wider = pa.table({"id": range(100), "name": list(map(str, range(100)))})
    with store.stage() as staging:
        staging.write(typed, wider, key="id", merge_schema=True)
        store.commit(staging.finish())
    assert [each.suffix for each in objects()] == [".pack"] * 2
    assert sorted(values(plain)) == sorted(rows)
    assert store.topic("typed").read().read_all().sort_by("id").to_pylist() == wider.to_pylist()


@pytest.mark.parametrize("change", ["partition", "length", "topic"])
def test_a_changed_description_is_refused(store, change):
    topic, other = (store.create_topic(name, partitions=2) for name in "ab")
    first, second = stage(store, topic)
    changes = {"partition": {"partition": 1}, "length": {"length": first.length + 1}}
    with pytest.raises(jjq.StagedFileMissing):
        store.commit([replace(first, **changes.get(change, {"topic_id": other.id, "topic": "b"}))])
    assert store.commit([first, second]).rows == len(KEYS)


def test_a_pack_stays_for_a_part_that_is_still_staged(store, objects):
    topic = store.create_topic("t", partitions=2)
    first, second = stage(store, topic)
    store.discard([first])
    assert maintain(store, grace_us=0).removed == 0
    store.commit([second])
    assert len(values(topic)) == second.rows
    store.delete_topic("t")
    maintain(store, grace_us=0)
    assert objects() == []


def test_a_failed_upload_leaves_nothing(relayed):
    store, relay = relayed
    topic = store.create_topic("t", partitions=4)
    relay.intercept = lambda request: (403, {}, b"") if request.method == "PUT" else None
    with pytest.raises(jjq.ObjectStoreUnavailable):
        stage(store, topic)
    assert store.context.catalog.uploads.totals().keys() == {"dead"}
    relay.intercept = lambda _: None
    maintain(store, grace_us=0)
    assert store.context.catalog.uploads.totals() == {}


def test_a_long_lived_part_leaves_its_pack_after_an_hour(store, objects):
    topic = store.create_topic("t", partitions=2, compression=None, retention_segments=1)
    store.commit(stage(store, topic))
    (pack,), kept, planned = objects(), values(topic, partitions=[1]), topic.read(partitions=[1])
    topic.push(LARGE, partition=0)
    assert maintain(store).expired == 1
    assert ".pack#" in topic.segments(1)[0].path
    maintain(store, HOUR_US)
    assert topic.segments(1)[0].path.endswith(".arrow")
    assert pack.exists()  # for backups of the database
    maintain(store, DAY_US)
    assert not pack.exists()
    assert planned.read_all()["value"].to_pylist() == values(topic, partitions=[1]) == kept
    assert store.context.catalog.uploads.totals().keys() == {"live"}
    assert_intact(store)


def test_a_pack_without_a_dead_part_is_left_alone(store, objects):
    store.commit(stage(store, store.create_topic("t", partitions=4)))
    before = objects()
    maintain(store, 30 * DAY_US)
    assert objects() == before


def test_history_erases_a_value_from_its_pack(store, objects):
    settings = {"key": "id", "history": "1h", "partitions": 4, "compression": None}
    users = store.create_topic("users", schema={"id": int, "name": str}, **settings)
    with store.stage() as staging:
        staging.write(users, pa.table({"id": range(40), "name": [f"person-{n:02}" for n in range(40)]}))
        store.commit(staging.finish())
    assert [each.suffix for each in objects() if b"person-07" in each.read_bytes()] == [".pack"]
    users.delete(7)
    maintain(store, 2 * HOUR_US)
    maintain(store, DAY_US + 2 * HOUR_US)
    assert [each for each in objects() if b"person-07" in each.read_bytes()] == []
    assert sorted(users.table()["id"].to_pylist()) == [n for n in range(40) if n != 7]
    assert_intact(store)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("spool_bytes", [0, 30_000])
def test_compaction_reads_in_ranges_what_it_cannot_download(store, monkeypatch, spool_bytes):
    monkeypatch.setattr(pack_downloads, "SPOOL_BYTES", spool_bytes)
    topic = store.create_topic("t", partitions=2)
    store.commit([file for _ in range(8) for file in stage(store, topic)])
    before = values(topic)
    assert maintain(store, grace_us=0).compacted == 16
    assert values(topic) == before


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("damage", "lost"), [("flip", [3]), ("truncate", [3]), ("remove", [0, 1, 2, 3])])
def test_verify_and_repair_confine_damage_to_its_parts(local, store, objects, damage, lost):
    topic = store.create_topic("t", partitions=4)
    store.commit(stage(store, topic))
    kept = [value for number in range(4) if number not in lost for value in values(topic, partitions=[number])]
    (pack,) = objects()
    data = pack.read_bytes()
    if damage == "remove":
        pack.unlink()
    else:
        pack.write_bytes(data[:-20] + (bytes([data[-20] ^ 1]) + data[-19:] if damage == "flip" else b""))
    code = "missing" if damage == "remove" else "damaged"
    assert [(each.code, each.partition) for each in store.verify().problems] == [(code, each) for each in lost]
    assert [each.partition for each in recovery.repair(local.url).lost] == lost
    assert store.maintain(grace_us=0).errors == []
    assert not pack.exists()
    assert values(local.open().topic("t")) == kept
    assert_intact(store)


def test_moving_the_bucket_needs_the_packs(store, objects, tmp_path):
    topic = store.create_topic("t", partitions=4)
    store.commit(stage(store, topic))
    shutil.copytree(tmp_path / "data", tmp_path / "moved", ignore=shutil.ignore_patterns("*.pack"))
    with pytest.raises(jjq.InvalidArgument):
        store.set_cold_store(tmp_path / "moved")
    shutil.copytree(tmp_path / "data", tmp_path / "moved", dirs_exist_ok=True)
    store.set_cold_store(tmp_path / "moved")
    shutil.rmtree(tmp_path / "data")
    assert sorted(values(topic)) == sorted(KEYS)
    assert_intact(store)
