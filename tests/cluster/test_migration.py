"""Moving a directory store to PostgreSQL and object storage."""

import io
import itertools
import json

import pyarrow as pa
import pytest

import jjq
from jjq import cli, migration
from jjq.directory import layout
from jjq.postgres.importing import StoreImport
from tests.support.brokers import create_token_secret
from tests.support.cluster import Node
from tests.support.cold import history, maintain, numbered, values
from tests.support.crashes import copy_store, dies, dies_before_request
from tests.support.tiers import by_tier

pytestmark = pytest.mark.slow


@pytest.fixture
def source(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        raw = store.create_topic("raw", partitions=2, segment_rows=3)
        for number in range(8):
            raw.push(b"%d" % number, key=b"k", headers={"h": b"\0"}, partition=0)
        store.create_topic("files").push_file(io.BytesIO(b"large" * 1000))
        typed = store.create_topic("typed", schema=pa.schema({"n": pa.int64()}), compression="zstd")
        typed.push_table(pa.table({"n": [1, 2]}), writer_id="loader", batch_id=7)
        store.alter_topic("typed", add_columns=pa.schema({"s": pa.string()})).push({"n": 3, "s": "x"})
        store.create_subscriber("raw", "reader", start={0: 5, 1: 0})
        with store.channel("raw", "work", create=True) as channel:
            deliveries = channel.receive(3)
            deliveries[1].ack()
            deliveries[2].requeue(reason="bad \0 byte in \\x")
    return tmp_path / "store"


def contents(location):
    metadata = ["_partition", "_offset", "_timestamp", "_key", "_headers"]
    with jjq.open(location, maintenance=False) as store:
        with store.open_object(f"sha256:{store.list_objects()[0].hash}") as file:
            large = file.read()
        topics = [(each.row, each.offsets(), each.read(metadata=metadata).read_all()) for each in store.topics()]
        assert store.verify().problems == []
        return topics, large, store.writers(), [(each.row, each.positions()) for each in store.subscribers()]


def test_everything_continues_in_the_shared_store(source, database, bucket, capsys):
    before = contents(source)
    assert cli.main(["migrate", str(source), database.url, "--data", bucket.url, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["topics"] == len(before[0])
    assert contents(database.url) == before
    with jjq.open(database.url, maintenance=False) as store:
        assert store.topic("raw").push(b"8", partition=0).offset == 8
        assert store.subscriber("reader").pop().value == b"5"
        channel = store.channel("raw", "work")
        assert sorted(each.record.offset for each in channel.receive(20)) == [0, *range(2, 9)]
        assert store.channel("raw", "new", create=True).id > channel.id
        assert store.topic("typed").push_table(pa.table({"n": [1, 2]}), writer_id="loader", batch_id=7).duplicate
        assert migration.migrate(source, database.url, data=bucket.url).copied == 0
        assert store.topic("raw").offsets()[0].end == 9
    with pytest.raises(jjq.StoreFormat):
        jjq.open(source)
    (source / migration.ORIGINAL_IDENTITY).replace(source / "jjq.json")
    assert contents(source) == before
    with pytest.raises(jjq.InvalidArgument):  # it would overwrite the newer records
        migration.migrate(source, database.url, data=bucket.url)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("step", ["upload", "copy_catalog", "_retire", "publish"])
def test_an_interrupted_migration_resumes(source, database, bucket, monkeypatch, step):
    def interrupt(*_):
        raise KeyboardInterrupt

    before = contents(source)
    with monkeypatch.context() as patch:
        if step != "upload":
            patch.setattr(migration if step == "_retire" else StoreImport, step, interrupt)
        with pytest.raises(KeyboardInterrupt):
            migration.migrate(source, database.url, data=bucket.url, progress=interrupt if step == "upload" else None)
    with pytest.raises(jjq.StoreNotFound):
        jjq.open(database.url, data=bucket.url)
    if step != "publish":  # the directory is still in service
        with jjq.open(source, maintenance=False) as store:
            store.topic("raw").push(b"late", partition=1)
            store.delete_subscriber("reader")
        before = contents(source)
    report = migration.migrate(source, database.url, data=bucket.url)
    assert (report.skipped > 0) == (step != "publish")
    assert contents(database.url) == before


def test_cold_segments_and_objects_are_copied(source, database, bucket):
    with jjq.open(source, maintenance=False) as store:
        store.set_cold_store(bucket.url)
        for topic in store.topics():
            store.alter_topic(topic.name, local_retention_bytes=0, segment_age="1ms")
        store.maintain(grace_us=0)
        assert store.cold_status()["topics"][1]["local_bytes"] == 0
    assert {path.suffix for path in source.glob("objects/*/*")} == {".json"}
    before, archived = contents(source), bucket.sizes()
    migration.migrate(source, database.url, data=bucket.url)
    for key in archived:
        bucket.delete(key)
    assert contents(database.url) == before


def test_tokens_stay_in_force(source, database, bucket, tmp_path):
    secret = create_token_secret(source, "reader", read="raw")
    migration.migrate(source, database.url, data=bucket.url)
    with Node(database, tmp_path / "log", ("--no-http",), "", proxied=False) as broker:
        with pytest.raises(jjq.Unauthorized):
            jjq.connect(broker.url)
        with jjq.connect(broker.url, token=secret) as client:
            assert [each.name for each in client.topics()] == ["raw"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("pattern", ["topics/*/*/*.arrow", "objects/*/*"])
def test_damage_stops_a_migration(source, database, bucket, pattern):
    path = next(source.glob(pattern))
    path.write_bytes(path.read_bytes()[:-1] + b"?")
    with pytest.raises(jjq.DamagedSegment):
        migration.migrate(source, database.url, data=bucket.url)
    jjq.open(source, maintenance=False).close()


def test_a_wrong_source_or_target_is_refused(source, database, bucket, tmp_path):
    with jjq.open(source, maintenance=False), pytest.raises(jjq.StoreError):
        migration.migrate(source, database.url, data=bucket.url)
    with pytest.raises(jjq.StoreNotFound):
        migration.migrate(tmp_path / "missing", database.url, data=bucket.url)
    with pytest.raises(jjq.InvalidArgument):
        migration.migrate(database.url, str(source), data=bucket.url)
    with jjq.open(database.url, data=bucket.url, maintenance=False) as other:
        other.create_topic("kept")
        with pytest.raises(jjq.InvalidArgument):
            migration.migrate(source, database.url, data=bucket.url)
        assert [each.name for each in other.topics()] == ["kept"]


@pytest.fixture
def tiered(tmp_path):
    """A store with one evicted segment, one active segment and a cold store."""
    with jjq.open(tmp_path / "tiered", maintenance=False) as store:
        store.set_cold_store(tmp_path / "bucket")
        topic = history(store, segments=1)
        maintain(store)
        topic.push_many(numbered(10, 12))
    return tmp_path / "tiered"


def opens(location):
    try:
        jjq.open(location, create=False, maintenance=False).close()
    except jjq.StoreNotFound, jjq.StoreFormat:
        return False
    return True


@pytest.mark.crash
@pytest.mark.parametrize("step", ["disk change", "statement"])
@pytest.mark.sampled(1)
def test_migration_with_a_cold_store_resumes_after_a_kill_at_every_step(tiered, database, tmp_path, step):
    for number in itertools.count(1, by_tier(default=13, full=1)):
        path, data = copy_store(tiered, tmp_path / str(number)), tmp_path / f"data-{number}"
        url = f"{database.url}?schema=kill_{number}"

        def act(path=path, url=url, data=data):
            migration.migrate(path, url, data=data)

        died = dies(act, number) if step == "disk change" else dies_before_request(act, number)
        assert not (opens(url) and opens(path))
        migration.migrate(path, url, data=data)
        with jjq.open(url, maintenance=False) as store:
            assert values(store.topic("t")) == numbered(0, 12)
            assert store.cold_status()["warning"] is None
        assert layout.read_json(path / layout.IDENTITY)["migrated_to"] == store.location
        assert layout.read_json(path / migration.ORIGINAL_IDENTITY) == layout.read_json(tiered / layout.IDENTITY)
        if not died:
            break
    assert number > 15


@pytest.mark.sampled(1)
@pytest.mark.parametrize("checksum", ["valid", "as 0.2.0 wrote it"])
def test_last_step_resumes_with_a_cold_store(tiered, database, tmp_path, monkeypatch, checksum):
    with monkeypatch.context() as patch:
        patch.setattr(StoreImport, "publish", lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            migration.migrate(tiered, database.url, data=tmp_path / "bucket")
    identity = tiered / layout.IDENTITY
    if checksum != "valid":
        layout.write_json(identity, json.loads(identity.read_text()))
    assert migration.migrate(tiered, database.url, data=tmp_path / "bucket").topics == 1
    with jjq.open(database.url, maintenance=False) as store:
        assert values(store.topic("t")) == numbered(0, 12)
        assert layout.read_json(identity)["migrated_to"] == store.location
