"""In a keyed topic, a null value is a delete, and each key has its partition."""

from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal

import pyarrow as pa
import pytest
from confluent_kafka import OFFSET_BEGINNING, TopicPartition
from confluent_kafka.admin import NewTopic

from jjq.engine.read import batches_of
from jjq.server.kafka import fetch
from jjq.server.kafka.codes import Code
from jjq.server.kafka.configs import SET
from tests.support.kafka import batch, records_in
from tests.support.kafka_admin import Admin
from tests.support.tables import pass_history


def latest(topic):
    return topic.read(latest_by_key=True).read_all().to_pylist()


def test_null_value_is_a_delete_in_both_directions(each_broker):
    topic = each_broker.store.create_topic("t", schema={"id": int, "name": str}, key="id")
    wire = each_broker.wire()
    values = [b'{"id":1,"name":"a"}', b'{"id":2,"name":"b"}', b'{"id":3,"name":"c"}', None]
    assert wire.produce("t", batch(values, keys=[b"1", None, b"3", b"1"])).error_code == 0
    topic.delete(3)
    assert latest(topic) == [{"id": 2, "name": "b"}]
    fetched = [(each.key, each.value) for each in records_in(wire.fetch("t", 0).records)]
    assert fetched == list(zip([b"1", b"2", b"3", b"1", b"3"], [*values, None], strict=True))


def test_delete_takes_any_key_that_a_fetch_returns(broker):
    row = {
        "s": "a,\\b,",
        "b": b"\xff,\n",
        "empty": "",
        "flag": True,
        "d": Decimal("1.50"),
        "day": date(2024, 2, 29),
        "time": time(1, 2, 3),
        "span": timedelta(seconds=-3),
        "window": {"start": datetime(2024, 1, 1, tzinfo=UTC), "n": -5},
    }
    topic = broker.store.create_topic("t", schema=pa.Table.from_pylist([row]).schema, key=list(row))
    topic.push(row)
    wire = broker.wire()
    (record,) = records_in(wire.fetch("t", 0).records)
    assert wire.produce("t", batch([record.value, None], keys=[record.key] * 2)).error_message is None
    assert latest(topic) == []


@pytest.mark.parametrize(
    ("key", "value"), [(None, None), (b"x", None), (b"01", None), (b"\xff", None), (b"2", b'{"id":1}'), (None, b"{}")]
)
def test_record_without_a_valid_key_is_refused(broker, key, value):
    topic = broker.store.create_topic("t", schema={"id": int}, key="id")
    reply = broker.wire().produce("t", batch([b'{"id":1}', value], keys=[None, key]))
    assert (reply.error_code, [each.batch_index for each in reply.record_errors]) == (Code.INVALID_RECORD, [1])
    assert topic.offsets()[0].end == 0


def test_record_in_the_wrong_partition_is_refused(broker):
    topic = broker.store.create_topic("t", schema={"id": int}, key="id", partitions=4)
    wire, right = broker.wire(), topic.push({"id": 7}).partition
    for value in (b'{"id":7}', None):
        codes = [wire.produce("t", batch([value], keys=[b"7"]), partition).error_code for partition in range(4)]
        assert codes == [0 if partition == right else Code.INVALID_RECORD for partition in range(4)]


@pytest.mark.slow
def test_a_consumer_gets_the_base_at_its_offsets(serve, tmp_path):
    broker = serve(tmp_path / "store", compact_history="1 hour")
    admin, config = (
        broker.admin(),
        {"cleanup.policy": "compact", "delete.retention.ms": "0", "min.compaction.lag.ms": "7200000"},
    )
    admin.create_topics([NewTopic("t", 1, 1, config=config)])["t"].result(30)
    topic = broker.store.topic("t")
    assert topic.config.history_us == 7_200_000_000
    keys = [b"%d" % (n % 7 if n % 3 else n) for n in range(40)]
    for key in keys:
        topic.push(b"v" + key, key=key, headers={"h": key})
    topic.delete_many([keys[-1], keys[-2]])
    expected = [(row["_offset"], row["_key"], row["value"]) for row in topic.table().to_pylist()]
    pass_history(broker.store)
    offset, found, wire = 0, [], broker.wire()
    while len(found) < len(expected):
        reply = wire.fetch("t", offset, max_bytes=200)
        found += [(each.offset, each.key, each.value) for each in records_in(reply.records) if each.offset >= offset]
        offset = found[-1][0] + 1
    assert (found, reply.log_start_offset) == (expected, 0)
    consumer = broker.consumer("g", {"enable.partition.eof": True})
    consumer.assign([TopicPartition("t", 0, OFFSET_BEGINNING)])
    *messages, end = (consumer.poll(30) for _ in range(len(expected) + 1))
    assert [(each.offset(), each.key(), each.value()) for each in messages] == expected
    assert (messages[0].headers(), end.error().name(), end.offset()) == ([("h", expected[0][1])], "_PARTITION_EOF", 42)
    topic.push(b"new", key="k")
    assert consumer.poll(30).offset() == 42


def test_a_fetch_that_the_base_overtakes_does_not_reset_the_consumer(broker, monkeypatch):
    topic = broker.store.create_topic("t", cleanup_policy="compact", history="1 day")
    topic.push_many([b"1", b"2", b"3"], keys=["a", "b", "a"])

    def read_after_the_base_has_moved(parts, metadata):
        if parts:
            pass_history(broker.store)
        return batches_of(parts, metadata)

    monkeypatch.setattr(fetch, "batches_of", read_after_the_base_has_moved)
    wire = broker.wire()
    assert (wire.fetch("t", 0).error_code, topic.offsets()[0].start) == (0, 3)
    assert [(each.offset, each.value) for each in records_in(wire.fetch("t", 0).records)] == [(1, b"2"), (2, b"3")]


def test_new_retention_on_a_keyed_topic_is_refused(broker):
    config = broker.store.create_topic("t", schema={"id": int}, key="id").config
    admin = Admin(broker.wire())
    changes = [("cleanup.policy", SET, "compact,delete"), ("retention.ms", SET, "60000")]
    assert admin.alter("t", *changes) == Code.INVALID_CONFIG
    assert broker.store.topic("t").config == config
    assert admin.alter("t", changes[0]) == Code.NONE
    broker.store.create_topic("windows")
    assert admin.alter("windows", *changes) == Code.NONE
