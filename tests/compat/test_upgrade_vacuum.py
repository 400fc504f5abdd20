"""The tables of earlier releases can be vacuumed, and a compacted Kafka topic of release 0.17.0 keeps working."""

import pytest

import jjq
from jjq.server.kafka.configs import SET
from tests.compat.harness import V0_17, V0_18
from tests.support.kafka import batch, kafka_serving
from tests.support.kafka_admin import Admin
from tests.support.tables import files_with

pytestmark = pytest.mark.slow

MAX_LAG = "max.compaction.lag.ms"
PROGRAM = """
import sys, jjq
with jjq.open(sys.argv[1], maintenance=False) as store:
    for name, key in (("keyed", "id"), ("plain", None)):
        topic = store.create_topic(name, schema={"id": int, "name": str}, key=key, compression=None)
        topic.push_many([{"id": 1, "name": "<ann>"}, {"id": 2, "name": "<bob>"}])
        store.delete_rows(name, "id = 1")
    store.create_subscriber("keyed", "report").close()
    # These are the settings that the release's broker stored for a Kafka client.
    settings = {"cleanup.policy": "compact", "max.compaction.lag.ms": "5000"}
    store.create_topic("users", partitions=2, cleanup_policy="compact", timestamps="producer", kafka_settings=settings)
"""
ABANDONED_JOB = """
import json, sys, time, jjq
from jjq.history.queries import QueryInfo, QueryRecord
from jjq.history.run_ids import RunId
time_ns = time.time_ns
time.time_ns = lambda: time_ns() - 10 * 86400 * 10**9
with jjq.open(sys.argv[1], maintenance=False) as store:
    topic = store.create_topic("t", schema={"id": int, "name": str}, key="id", compression=None)
    topic.push_many([{"id": 1, "name": "<ann>"}, {"id": 2, "name": "<bob>"}])
    offsets = json.dumps({"v": 1, "topics": {"t": {"id": topic.id, "0": [2, 0]}}})
    run = RunId("a" * 32, is_micro_batch=True, query=QueryRecord(QueryInfo(source_offsets=(offsets,)), True, "here"))
    store.commit([], "job", 0, query_id="job", run_id=str(run))
    store.delete_rows("t", "id = 1")
"""


@pytest.fixture
def path(tmp_path):
    V0_17.python("-c", PROGRAM, tmp_path / "store")
    return tmp_path / "store"


def test_vacuum_erases_once_the_subscriber_has_caught_up(path):
    with jjq.open(path, maintenance=False) as store:
        store.vacuum("plain", 0)
        with pytest.raises(jjq.TopicInUse):
            store.vacuum("keyed", 0)
        with store.subscriber("report") as subscriber:
            subscriber.seek("latest")
        store.vacuum("keyed", 0)
        assert store.topic("keyed").table()["id"].to_pylist() == [2]
        assert store.topic("plain").read().read_all()["id"].to_pylist() == [2]
    assert files_with(path, b"<ann>") == []


def test_compacted_topic_gets_its_deadline_and_refuses_the_hash(path):
    with kafka_serving(path) as broker:
        wire = broker.wire()
        admin = Admin(wire)
        topic = broker.store.topic("users")
        assert topic.config.history_us is None
        assert MAX_LAG not in admin.overrides("users")
        assert admin.alter("users", (MAX_LAG, SET, "5000")) == 0
        assert broker.store.topic("users").config.history_us == 5_000_000

        wire.produce("users", batch([b"ann"], keys=[b"1"]), 1)
        with pytest.raises(jjq.InvalidArgument):
            topic.delete("1")
        (row,) = topic.read(metadata=["_key", "_partition"]).read_all().to_pylist()
        topic.delete(row["_key"], partition=row["_partition"])
        assert len(topic.read(latest_by_key=True).read_all()) == 0


def test_long_period_keeps_the_changes_and_force_overrides_an_abandoned_job(tmp_path):
    V0_18.python("-c", ABANDONED_JOB, tmp_path / "store")
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        with pytest.raises(jjq.TopicInUse) as refusal:
            store.vacuum("t")
        assert refusal.value.details["users"] == ["query 'job'"]
        store.alter_topic("t", properties={"delta.deletedFileRetentionDuration": "interval 36500 days"})
        store.vacuum("t")
        assert files_with(store.path, b"<ann>") != []
        assert store.vacuum("t", 0, force=True).stranded == ["query 'job'"]
        assert files_with(store.path, b"<ann>") == []
