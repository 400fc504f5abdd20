"""A push to several partitions stores each row once, and reports each part's outcome."""

import pyarrow as pa
import pytest

import jjq
from jjq.directory.log import multi_partition, partition, rounds
from jjq.format.requests import Append
from jjq.storage.group_commit import GroupCommit
from jjq.system import descriptors
from tests.support.stores import assert_intact

KEYS = [b"%d" % number for number in range(20)]
SCHEMA = pa.schema({"n": pa.int64()})


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened
        assert_intact(opened)


def values(topic, column="value"):
    return sorted(topic.read().read_all()[column].to_pylist())


def requests_for(topic):
    return [Append(topic.schema_version, [None], [b"v"]) for _ in range(topic.partitions)]


def test_unsynced_push_of_one_row_to_each_partition_stores_each_once(store):
    topic = store.create_topic("t", partitions=2, sync="interval")
    keys = list({topic.push(b"0", key=key).partition: key for key in KEYS}.values())
    topic.push_many([b"1", b"2"], keys=keys, headers=[{"trace": "a"}, {"trace": "b"}])
    assert values(topic) == [b"0"] * len(KEYS) + [b"1", b"2"]


def test_push_is_not_routed_again_once_it_has_started(store, monkeypatch):
    topic = store.create_topic("t", partitions=2)

    def add_partitions_in_between(logs, write):
        monkeypatch.undo()
        write(logs[:1])
        with jjq.open(store.path, maintenance=False) as other:
            other.alter_topic("t", partitions=4)
        write(logs[1:])

    monkeypatch.setattr(descriptors, "run_in_groups", add_partitions_in_between)
    topic.push_many(KEYS, keys=KEYS)
    assert (values(topic), len(topic.offsets())) == (sorted(KEYS), 4)


def test_push_is_encoded_again_if_another_process_added_a_column(store):
    topic = store.create_topic("t", schema=SCHEMA, partitions=2)
    topic.push_many([{"n": 1}] * len(KEYS), keys=KEYS)
    with jjq.open(store.path, maintenance=False) as other:
        other.alter_topic("t", add_columns=pa.schema({"note": pa.string()}))
    topic.push_many([{"n": 2}] * len(KEYS), keys=KEYS)
    assert values(store.topic("t"), "n") == [1] * len(KEYS) + [2] * len(KEYS)


def test_broker_time_does_not_follow_the_clock_backwards(store, monkeypatch):
    topic = store.create_topic("t", partitions=2)
    topic.push_many(KEYS, keys=KEYS)
    earlier = multi_partition.now_us() - 60_000_000
    monkeypatch.setattr(multi_partition, "now_us", lambda: earlier)
    topic.push_many(KEYS, keys=KEYS)
    assert len(topic.read(metadata=["_timestamp"]).read_all()["_timestamp"].unique()) == 1


@pytest.mark.parametrize("unknown", [0, 1])
def test_unknown_outcome_of_one_part_is_the_outcome_of_the_push(store, monkeypatch, unknown):
    topic = store.create_topic("t", partitions=2)

    def fail_after_a_sync(log, *_):
        yield []
        raise jjq.StoreError("failed", **{"outcome": "unknown"} if log.partition == unknown else {})

    monkeypatch.setattr(partition.PartitionLog, "append_steps", fail_after_a_sync)
    with pytest.raises(jjq.StoreError) as raised:
        store.context.storage.appender.append(topic.id, list(enumerate(requests_for(topic))), 0)
    assert raised.value.outcome == "unknown"


def test_every_part_has_an_unknown_outcome_if_the_writing_thread_is_interrupted(store, monkeypatch):
    topic = store.create_topic("t", partitions=2)
    requests = requests_for(topic)
    # This is what the other threads of a group see: its write has started, and has set no result.
    monkeypatch.setattr(GroupCommit, "_write", lambda groups, group, _: groups._close(group, started=True))
    with pytest.raises(jjq.StoreError):
        store.context.storage.appender.append(topic.id, list(enumerate(requests)), 0)
    assert [request.error.outcome for request in requests] == ["unknown"] * 2


def test_push_fails_if_the_catalog_cannot_record_its_new_segments(store, monkeypatch):
    topic = store.create_topic("t", partitions=2)

    def fail_once(_):
        monkeypatch.undo()
        raise jjq.StoreError("the disk is full")

    monkeypatch.setattr(rounds, "_commit", fail_once)
    with pytest.raises(jjq.StoreError):
        topic.push_many(KEYS, keys=KEYS)
    topic.push_many(KEYS, keys=KEYS)
    assert values(topic) == sorted(KEYS)
