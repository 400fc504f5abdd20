"""Single produce and fetch requests: sequence numbers, limits, waiting, and offsets that were lost or reused."""

import time

import pyarrow as pa
import pytest

from jjq.server.kafka.codes import Code
from jjq.server.kafka.epochs import MAX_NEW_TOPIC_DELAY_S
from tests.support.kafka import batch, fetch_fields, produce_fields, records_in, until
from tests.support.kafka_classic_groups import Member
from tests.support.kafka_requests import end_of_epoch, send
from tests.support.shared import LARGE


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("value", [b"v", LARGE], ids=["small", "large"])
def test_sequences_are_checked_across_brokers_and_segments(location, serve, value):
    first, second = serve(location), serve(location)
    topic = first.store.create_topic("t")
    one, two = first.wire(), second.wire()
    assert send(one, 0, [value, b"b"]) == send(two, 0, [value, b"b"]) == ("at", 0)
    topic.push(b"native")
    assert send(two, 3, [value]) == Code.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert send(two, 2, [value]) == ("at", 3)

    topic.push_table(pa.table({"value": [b"staged"]}), writer_id="w", batch_id=0)  # closes the active file
    first.store.maintain()
    three = serve(location).wire()
    assert [send(each, 2, [value]) for each in (one, two, three)] == [("at", 3)] * 3
    assert [send(one, 3 + i, [b"x"]) for i in range(4)] == [("at", 5 + i) for i in range(4)]
    assert send(three, 2, [value]) == ("at", 3)
    assert send(three, 0, [value, b"b"]) == Code.OUT_OF_ORDER_SEQUENCE_NUMBER  # more than five batches ago

    assert send(one, 1, [value], epoch=1) == Code.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert send(one, 0, [value], epoch=1) == ("at", 9)
    assert send(two, 7, [value]) == Code.INVALID_PRODUCER_EPOCH
    assert first.values("t") == [value, b"b", b"native", value, b"staged", *[b"x"] * 4, value]


def test_unknown_producer_may_resume_and_sequences_wrap(each_broker):
    each_broker.store.create_topic("t")
    wire = each_broker.wire()
    assert [send(wire, 2**31 - 1, [b"a", b"b"]) for _ in range(2)] == [Code.KAFKA_STORAGE_ERROR, ("at", 0)]
    assert send(wire, 1, [b"c"]) == ("at", 2)


def test_second_batch_does_not_overtake_the_first_on_another_connection(each_broker):
    each_broker.store.create_topic("t")
    old, new = each_broker.wire(), each_broker.wire()
    assert send(new, 1, [b"b"]) == Code.KAFKA_STORAGE_ERROR
    assert send(new, 2, [b"c"]) == Code.KAFKA_STORAGE_ERROR
    assert send(old, 0, [b"a"]) == ("at", 0)
    assert [send(new, i, [each]) for i, each in enumerate([b"a", b"b", b"c"])] == [("at", 0), ("at", 1), ("at", 2)]
    assert each_broker.values("t") == [b"a", b"b", b"c"]


@pytest.mark.slow
@pytest.mark.parametrize("first", [5, 2**31 - 1])
def test_unknown_producer_resumes_at_its_first_failed_batch(broker, first):
    wire, second = broker.wire(), (first + 1) % 2**31
    assert [send(wire, each, [b"x"]) for each in (first, second)] == [Code.UNKNOWN_TOPIC_OR_PARTITION] * 2
    broker.store.create_topic("t")
    broker.store.create_topic("other")
    assert send(wire, 0, [b"c"], topic="other") == ("at", 0)
    assert send(wire, second + 1, [b"c"]) == Code.KAFKA_STORAGE_ERROR
    assert [send(wire, first, [b"a"]), send(wire, second, [b"b"])] == [("at", 0), ("at", 1)]
    assert broker.values("t") == [b"a", b"b"]


def test_metadata_request_without_a_name_closes_its_connection(broker):
    wire = broker.wire()
    wire.send("Metadata", topics=[{"name": None}])
    assert wire.is_closed()


def test_maps_are_fetched_as_objects_unless_entries_would_be_lost(broker):
    schema = {"m": "map<string,int64>", "s": "struct<l:list<map<int64,map<string,bool>>>>", "b": "map<bool,int64>"}
    broker.store.create_topic("t", schema=schema)
    rows = [
        b'{"m":{"a":1,"b":null},"s":{"l":[{"7":{"x":true}},null]},"b":[[true,1]]}',
        b'{"m":{},"s":{"l":null},"b":null}',
        b'{"m":[["a",1],["a",2]],"s":null,"b":[]}',
    ]
    wire = broker.wire()
    assert wire.produce("t", batch(rows)).error_message is None
    assert [each.value for each in records_in(wire.fetch("t", 0).records)] == rows


def test_pipelined_batches_keep_their_order_after_a_refusal(each_broker):
    topic = each_broker.store.create_topic("t", partitions=2, schema={"n": int})
    wire = each_broker.wire()
    rows = [(0, 1, 0, b"{bad"), (0, 1, 1, b'{"n":1}'), (1, 2, 0, b'{"n":2}'), (1, 2, 0, b'{"n":2}')]
    rows += [(1, 2, 2, b'{"n":4}'), (1, 2, 1, b'{"n":3}')]
    wire.send_together(
        [("Produce", None, produce_fields("t", batch([row], producer=(who, 0, at)), p)) for p, who, at, row in rows]
    )
    replies = [wire.receive().responses[0].partition_responses[0] for _ in rows]
    assert [(each.error_code, each.base_offset) for each in replies] == [
        (87, -1), (56, -1), (0, 0), (0, 0), (45, -1), (0, 1)
    ]  # fmt: skip
    assert topic.read().read_all()["n"].to_pylist() == [2, 3]


@pytest.mark.parametrize("bad", [b'{"n": 1.5}', b'{"m": 1}', b"text", None])
def test_bad_row_fails_its_batch_with_its_index(broker, bad):
    topic = broker.store.create_topic("t", schema={"n": int})
    reply = broker.wire().produce("t", batch([b'{"n": 1}', b"{}", bad]))
    assert (reply.error_code, [each.batch_index for each in reply.record_errors]) == (Code.INVALID_RECORD, [2])
    assert reply.record_errors[0].batch_index_error_message
    assert topic.offsets()[0].end == 0


def test_columns_added_meanwhile_are_accepted_and_fetched(broker):
    broker.store.create_topic("t", schema={"n": int})
    wire = broker.wire()
    assert wire.produce("t", batch([b'{"n":1}'])).error_code == 0
    broker.store.alter_topic("t", add_columns={"s": str}).push({"s": "native"})
    assert [each.value for each in records_in(wire.fetch("t", 0).records)] == [
        b'{"n":1,"s":null}',
        b'{"n":null,"s":"native"}',
    ]
    broker.store.alter_topic("t", add_columns={"b": bool})
    assert wire.produce("t", batch([b'{"b":true}'])).base_offset == 2


def test_records_are_not_refused_by_outdated_settings(broker):
    store, wire = broker.store, broker.wire()
    store.create_topic("t", schema={"n": int}, key="n")
    assert wire.produce("t", batch([b'{"n":1}'])).error_code == 0
    store.delete_topic("t")
    store.create_topic("t", max_record_bytes=10)
    assert wire.produce("t", batch([None])).error_code == 0
    assert wire.produce("t", batch([b"x" * 20])).error_code == Code.MESSAGE_TOO_LARGE
    store.alter_topic("t", max_record_bytes=100)
    assert wire.produce("t", batch([b"x" * 20])).error_code == 0
    assert broker.values("t") == [None, b"x" * 20]


def test_refusals_of_produce(serve):
    broker = serve(max_record_bytes=1024)
    broker.store.create_topic("t", timestamps="producer")
    wire = broker.wire()
    assert wire.produce("missing", batch([b"a"])).error_code == Code.UNKNOWN_TOPIC_OR_PARTITION
    assert [wire.produce("t", batch([b"a"]), p).error_code for p in (-1, 1)] == [Code.UNKNOWN_TOPIC_OR_PARTITION] * 2
    assert wire.produce("t", batch([b"a", bytes(1025)])).error_code == Code.MESSAGE_TOO_LARGE
    assert wire.produce("t", batch([b"a"], timestamp=1 << 60)).error_code == Code.INVALID_TIMESTAMP
    assert wire.produce("t", batch([bytes(1024)] * 2, timestamp=2_000_000)).base_offset == 0
    assert [each.timestamp for each in records_in(wire.fetch("t", 0).records)] == [2_000_000] * 2


def test_acks_0_gets_no_response_and_a_failure_closes_the_connection(broker):
    broker.store.create_topic("t")
    wire, leaving = broker.wire(), broker.wire()
    wire.send("Produce", **produce_fields("t", batch([b"a"]), acks=0))
    assert wire.produce("t", batch([b"b"])).base_offset == 1
    leaving.send("Produce", **produce_fields("t", batch([b"c"]), acks=0))
    leaving.close()
    until(lambda: broker.values("t") == [b"a", b"b", b"c"])
    wire.send("Produce", **produce_fields("missing", batch([b"a"]), acks=0))
    assert wire.is_closed()


def test_fetch_respects_limits_but_always_makes_progress(each_broker):
    topic = each_broker.store.create_topic("t", segment_rows=10)
    values = [bytes([i]) * (5000 if i == 17 else 100) for i in range(50)]
    for i in range(0, 50, 5):
        topic.push_many(values[i : i + 5])
    wire, found = each_broker.wire(), []
    while len(found) < 50:
        data = wire.fetch("t", len(found), max_bytes=1000).records
        records = records_in(data)
        assert records[0].offset == len(found)
        assert len(data) <= 1000 or len(records) == 1
        found += [each.value for each in records]
    assert found == values
    assert [wire.fetch("t", offset).error_code for offset in (-1, 50, 51)] == [1, 0, 1]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("max_bytes", [1, 3000, 1 << 20])
@pytest.mark.slow
def test_fetches_of_several_partitions_return_every_record_once(each_broker, max_bytes):
    topic = each_broker.store.create_topic("t", partitions=3, segment_rows=8)
    values = [[b"%d %d" % (partition, i) * i for i in range(15)] for partition in range(3)]
    values[1][10] = LARGE
    for start in range(0, 15, 3):
        for partition in range(3):
            topic.push_many(values[partition][start : start + 3], partition=partition)
        if start == 6:
            each_broker.store.maintain()
    wire, found = each_broker.wire(), [[], [], []]
    while found != values:
        asked = [{"partition": i, "fetch_offset": len(found[i]), "partition_max_bytes": 2000} for i in range(3)]
        reply = wire.call("Fetch", max_bytes=max_bytes, topics=[{"topic": "t", "partitions": asked}])
        assert any(each.records for each in reply.responses[0].partitions)
        for each in reply.responses[0].partitions:
            found[each.partition_index] += [record.value for record in records_in(each.records)]


def test_waiting_fetch_returns_when_enough_has_arrived(each_broker):
    topic = each_broker.store.create_topic("t")
    wire, began = each_broker.wire(), time.monotonic()
    wire.send("Fetch", **fetch_fields("t", 0, max_wait_ms=60_000, min_bytes=1000))
    for value in (b"a", bytes(1000)):
        topic.push(value)
    assert [each.value for each in records_in(wire.receive().responses[0].partitions[0].records)] == [b"a", bytes(1000)]
    assert time.monotonic() - began < 60
    assert wire.fetch("t", 2, max_wait_ms=20, min_bytes=1).records == b""


def test_removed_records_are_out_of_range(broker):
    topic = broker.store.create_topic("t")
    topic.push_many([b"a", b"b"])
    topic.empty()
    reply = broker.wire().fetch("t", 1)
    assert (reply.error_code, reply.log_start_offset) == (Code.OFFSET_OUT_OF_RANGE, 2)


def test_partition_that_is_listed_twice_gets_both_answers(broker):
    broker.store.create_topic("t").push(b"a")
    wire = broker.wire()
    until(lambda: wire.fetch("t", 0).records)
    topics = [*fetch_fields("t", 0)["topics"], *fetch_fields("t", 9)["topics"]]
    valid, invalid = (topic.partitions[0] for topic in wire.call("Fetch", topics=topics).responses)
    assert [record.value for record in records_in(valid.records)] == [b"a"]
    assert invalid.error_code == Code.OFFSET_OUT_OF_RANGE


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_recreated_topic_is_noticed_with_and_without_epochs(cluster):
    old = cluster.store.create_topic("t")
    old.push(b"old")
    wire = cluster.wire()
    epoch = wire.epoch("t")
    assert len(records_in(wire.fetch("t", 0).records)) == 1
    assert wire.commit("g", "t", 1, epoch=epoch) == 0
    until(lambda: time.time() > old.created_at / 1e6 + 1)  # epochs count seconds
    cluster.store.delete_topic("t")
    cluster.store.create_topic("t").push_many([b"a", b"b"])
    assert wire.fetch("t", 1, epoch=epoch).error_code == Code.FENCED_LEADER_EPOCH
    assert (end_of_epoch(wire, epoch), end_of_epoch(wire, wire.epoch("t"))) == (0, 2)
    assert wire.fetch("t", 1).error_code == Code.OFFSET_OUT_OF_RANGE
    assert wire.committed("g", "t") == -1
    assert (wire.commit("g", "t", 1, epoch=epoch), wire.committed("g", "t")) == (Code.FENCED_LEADER_EPOCH, -1)
    member = Member(cluster).settle()
    assert (wire.commit("g", "t", 1, member.id, member.generation, epoch), wire.committed("g", "t")) == (0, 0)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("epoch", [0, 7, 1_000_000, 2**31 - 1])
@pytest.mark.slow
def test_epoch_that_jjq_never_issued_does_not_move_a_position(broker, epoch):
    broker.store.create_topic("t").push_many([b"a"] * 3)
    wire = broker.wire()
    assert (wire.commit("g", "t", 2, epoch=epoch), wire.committed("g", "t"), end_of_epoch(wire, epoch)) == (0, 2, 3)


def committed_epoch(wire):
    reply = wire.call("OffsetFetch", 7, group_id="g", topics=[{"name": "t", "partition_indexes": [0]}])
    return reply.topics[0].partitions[0].committed_leader_epoch


@pytest.mark.slow
def test_client_that_repeats_the_epoch_of_its_offset_keeps_its_position_after_a_failover(shared, serve):
    broker = serve(shared.url)
    topic, wire = broker.store.create_topic("t"), broker.wire()
    topic.push(b"a")
    assert (wire.commit("g", "t", 1, epoch=wire.epoch("t")), committed_epoch(wire)) == (0, wire.epoch("t"))
    assert (wire.commit("g", "t", 1), (first := committed_epoch(wire))) == (0, -1)
    shared.sql("UPDATE store SET server = 'the former primary'")
    topic.push(b"b")
    assert (wire.commit("g", "t", 2, epoch=first), wire.committed("g", "t")) == (0, 2)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("by", ["fetch", "seek"])
def test_topic_that_is_replaced_at_once_gets_a_new_epoch(broker, monkeypatch, by):
    monkeypatch.setattr("jjq.server.kafka.epochs.MAX_NEW_TOPIC_DELAY_S", MAX_NEW_TOPIC_DELAY_S)
    wire = broker.wire()
    until(lambda: time.time() % 1 < 0.3)  # epochs count seconds
    broker.store.create_topic("t").push(b"old")
    epoch = wire.epoch("t")
    if by == "fetch":
        assert len(records_in(wire.fetch("t", 0, max_wait_ms=60_000, min_bytes=1).records)) == 1
    else:
        asked = [{"name": "t", "partitions": [{"partition_index": 0, "timestamp": -1}]}]
        assert wire.call("ListOffsets", topics=asked).topics[0].partitions[0].offset == 1
    broker.store.delete_topic("t")
    broker.store.create_topic("t").push_many([b"a", b"b"])
    assert broker.wire().fetch("t", 1, epoch=epoch).error_code == Code.FENCED_LEADER_EPOCH


@pytest.mark.slow
def test_consumer_goes_back_to_where_a_failover_rewrote_the_log(shared, serve):
    broker = serve(shared.url)
    topic = broker.store.create_topic("t")
    topic.push_many([b"kept"] * 2)
    wire = broker.wire()
    epoch = wire.epoch("t")
    assert wire.commit("g", "t", 4, epoch=epoch) == 0  # it has also read two records that the standby never got
    shared.sql("UPDATE store SET server = 'the former primary'")
    topic.push_many([b"new"] * 3)
    assert wire.fetch("t", 4, epoch=epoch).error_code == Code.FENCED_LEADER_EPOCH
    assert (end_of_epoch(wire, epoch), wire.committed("g", "t")) == (2, 2)
    assert (wire.commit("late", "t", 4, epoch=epoch), wire.committed("late", "t")) == (0, 2)
    assert (wire.commit("g", "t", 4, epoch=wire.epoch("t")), wire.committed("g", "t")) == (0, 4)
