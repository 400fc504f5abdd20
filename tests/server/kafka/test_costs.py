"""Round trips to PostgreSQL for each request, which must not grow with the number of partitions or batches."""

import threading

import pytest

from jjq.postgres.connection import Connection
from jjq.postgres.shared_appends import SharedAppends
from tests.support.costs import WIDTHS, counting
from tests.support.kafka import batch, fetch_fields, produce_fields, records_in, until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def metadata_stays_cached(monkeypatch):
    """Otherwise, whichever request finds the cache expired pays for its refresh."""
    monkeypatch.setattr("jjq.server.operations.topics._FRESH_S", 3600)
    monkeypatch.setattr("jjq.server.kafka.state._NODES_FRESH_S", 3600)


def requests(topic, width, number):
    """The fields of each request, for the `number`th record of every partition."""

    def each(field, **more):
        return [{field: partition, **more} for partition in range(width)]

    records = batch([b"a"], producer=(1, 0, number))
    fetched = each("partition", fetch_offset=number, partition_max_bytes=1 << 20)
    committed = each("partition_index", committed_offset=number + 1)
    return {
        "Metadata": {"topics": [{"name": topic}]},
        "Produce": {"acks": -1, "topic_data": [{"name": topic, "partition_data": each("index", records=records)}]},
        "Fetch": {"topics": [{"topic": topic, "partitions": fetched}]},
        "ListOffsets": {"topics": [{"name": topic, "partitions": each("partition_index", timestamp=0)}]},
        "OffsetCommit": {"group_id": "g", "topics": [{"name": topic, "partitions": committed}]},
        "OffsetFetch": {
            "groups": [{"group_id": "g", "topics": [{"name": topic, "partition_indexes": list(range(width))}]}]
        },
    }


def test_round_trips_do_not_grow_with_partitions(shared, serve):
    broker = serve(shared.url)
    wire, found = broker.wire(), {}
    for width in WIDTHS:
        topic, replies = broker.store.create_topic(f"t{width}", partitions=width).name, {}
        for number in range(3):  # the first loads metadata, and the second checks the backlog after a new segment
            for api, fields in requests(topic, width, number).items():
                with counting() as costs:
                    replies[api] = wire.call(api, **fields)
                found[api] = costs.round_trips
        assert [len(records_in(each.records)) for each in replies["Fetch"].responses[0].partitions] == [1] * width
        seeks = replies["ListOffsets"].topics[0].partitions
        assert [(each.offset, each.timestamp > 0) for each in seeks] == [(0, True)] * width
        assert [each.committed_offset for each in replies["OffsetFetch"].groups[0].topics[0].partitions] == [3] * width
        assert found == {"Metadata": 1, "Produce": 1, "Fetch": 2, "ListOffsets": 4, "OffsetCommit": 7, "OffsetFetch": 3}


def test_commit_takes_the_same_statements_for_any_number_of_partitions(shared, serve, monkeypatch):
    broker, execute, statements = serve(shared.url), Connection.execute, []

    def counted(connection, text, *arguments, **options):
        if threading.current_thread().name.startswith("jjq-kafka"):
            statements.extend(text.split(";"))
        return execute(connection, text, *arguments, **options)

    monkeypatch.setattr(Connection, "execute", counted)
    wire, counts = broker.wire(), []
    for width in WIDTHS:
        topic = broker.store.create_topic(f"t{width}", partitions=width).name
        for number in range(2):  # the first loads metadata
            statements.clear()
            wire.call("OffsetCommit", **requests(topic, width, number)["OffsetCommit"])
        counts.append(len(statements))
    assert [each.offset for each in broker.store.context.catalog.groups.offsets("g")] == [2] * sum(WIDTHS)
    assert counts == [12, 12]


def test_batches_that_wait_together_share_a_commit(shared, serve):
    broker = serve(shared.url)
    broker.store.create_topic("t")
    wire = broker.wire()
    assert wire.produce("t", batch([b"a"], producer=(1, 0, 0))).base_offset == 0
    with counting() as costs:
        batches = [batch([b"a"], producer=(1, 0, each)) for each in range(1, 21)]
        wire.send_together([("Produce", None, produce_fields("t", each)) for each in batches])
        offsets = [wire.receive().responses[0].partition_responses[0].base_offset for _ in batches]
    assert offsets == list(range(1, 21))
    assert costs.round_trips <= 4


def test_a_fetch_from_fifty_topics_takes_three_statements(shared, serve):
    names, writer = [f"t{number}" for number in range(50)], shared.open()
    for name in names:
        writer.create_topic(name).push(name)
    wire = serve(shared.url).wire()
    wire.call("ApiVersions")
    with counting() as costs:
        reply = wire.call("Fetch", topics=[each for name in names for each in fetch_fields(name, 0)["topics"]])
    assert [[each.value.decode() for each in records_in(t.partitions[0].records)] for t in reply.responses] == [
        [name] for name in names
    ]
    assert costs.round_trips == 3  # the topics, their segments and their records


@pytest.mark.exhaustive
def test_two_hundred_idle_consumers_share_their_statements(shared, serve):
    """Clients wait for 500 ms by default, so each round is half a second, in which 25 statements are allowed."""
    broker = serve(shared.url)
    names = [broker.store.create_topic(f"t{number}").name for number in range(100)]
    consumers = [(broker.wire(), name) for name in names * 2]

    def fetch_all():
        for wire, name in consumers:
            wire.send("Fetch", **fetch_fields(name, 0, max_wait_ms=500, min_bytes=1))
        return {wire.receive().responses[0].partitions[0].high_watermark for wire, _ in consumers}

    for _ in range(2):  # the start of LISTEN makes every reader check again
        fetch_all()
    with counting() as costs:
        assert [fetch_all() for _ in range(3)] == [{0}] * 3
    assert costs.round_trips <= 3 * 25


def test_the_topics_of_a_produce_request_share_round_trips(shared, serve, monkeypatch):
    broker, names = serve(shared.url), [f"t{number}" for number in range(6)]
    wire, send, began = broker.wire(), SharedAppends._send_together, []
    data = [produce_fields(broker.store.create_topic(name).name, batch([b"a"]))["topic_data"][0] for name in names]
    wire.call("Produce", acks=-1, topic_data=data)

    def send_slowly(appends, parts):
        began.append(len(parts))
        until(lambda: sum(began) + len(getattr(appends._groups._open_group, "requests", ())) == len(names))
        send(appends, parts)

    monkeypatch.setattr("jjq.postgres.shared_appends._WAIT_S", 3600)
    monkeypatch.setattr(SharedAppends, "_send_together", send_slowly)
    replies = wire.call("Produce", acks=-1, topic_data=data).responses
    assert [each.partition_responses[0].base_offset for each in replies] == [1] * len(names)
    assert len(began) <= 2
