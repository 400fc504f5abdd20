"""Calls that wait together share a request, and each gets what it would have got alone."""

import asyncio
import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import jjq
from jjq.base.shared_calls import MAX_DIRECT_CALLS, MAX_UNSHARED_REQUESTS
from tests.support.callers import WAIT_S, HeldReplies, count_calls, eventually, queued_count, together
from tests.support.flight import until

SCHEMA = {"id": "int64", "text": "string"}
SETTINGS = {"raw": {}, "typed": {"schema": SCHEMA}, "keyed": {"schema": SCHEMA, "key": "id"}}
METADATA = ["_partition", "_offset", "_timestamp", "_key", "_headers"]


@pytest.fixture
def table(store):
    table = store.create_topic("table", schema=SCHEMA, key="id", partitions=3)
    table.push_many([{"id": number, "text": f"row {number}"} for number in range(20)])
    return store.topic("table")


def outcome_of(call, *arguments, **options):
    try:
        return call(*arguments, **options)
    except jjq.JjqError as error:
        return type(error)


def classes_for_errors(outcomes):
    return [type(outcome) if isinstance(outcome, BaseException) else outcome for outcome in outcomes]


def values_at(topic, positions, column="value"):
    rows = topic.read(metadata=METADATA).read_all().to_pylist()
    values = {(row["_partition"], row["_offset"], row["_timestamp"].timestamp()): row[column] for row in rows}
    return [values[position.partition, position.offset, position.timestamp / 1e6] for position in positions]


def random_push(chance, shape, number):
    text = chance.choice(["", "é", None, 7, "x" * 2000, "x" * chance.randrange(960, 1000), *"abcdefgh"])
    return {
        "value": text if shape == "raw" else {"id": chance.randrange(9), "text": text},
        "key": None if shape == "keyed" else chance.choice([b"", "k", number, number]),
        "headers": chance.choice([None, None, {}, {"n": str(number)}, [("a", None)], "invalid"]),
        "partition": chance.choice([None] * 6 + [1, 3]),
        "timestamp": 1_700_000_000_000_000 + chance.randrange(1000),
    }


@pytest.mark.slow
@pytest.mark.parametrize("shape", SETTINGS)
def test_shared_pushes_equal_plain_ones(store, shape):
    settings = {"partitions": 3, "timestamps": "producer", "max_record_bytes": 1000, **SETTINGS[shape]}
    plain_topic = store.create_topic("plain", **settings)
    shared_topic = store.create_topic("shared", **settings)
    chance = random.Random(shape)
    pushes = [random_push(chance, shape, number) for number in range(120)]
    expected = [outcome_of(plain_topic.push, **push) for push in pushes]
    assert classes_for_errors(together(*(shared_topic.apush(**push) for push in pushes))) == expected
    assert shared_topic.read(metadata=METADATA).read_all() == plain_topic.read(metadata=METADATA).read_all()


@pytest.mark.slow
def test_pushes_through_several_handles_take_one_request_despite_an_invalid_row(store, table):
    handles = [table, store.topic("table")]
    pushes = [handles[number % 2].apush({"id": number}) for number in range(900)]
    with count_calls(table._log, "append_all") as appends:
        *positions, error = together(*pushes, table.apush({"id": "one"}))
    assert appends.call_count == 1
    assert type(error) is jjq.SchemaMismatch
    assert values_at(table, positions, "id") == list(range(900))


@pytest.mark.slow
@pytest.mark.parametrize("change", ["partitions", "correction", "column"])
def test_pushes_through_an_outdated_handle_are_written_once(store, change):
    topic = store.create_topic("t", schema=SCHEMA, partitions=2)
    topic.push({"id": -1})
    rows = [{"id": number} for number in range(30)]
    if change == "partitions":
        store.alter_topic("t", partitions=5)
    elif change == "correction":
        store.delete_rows("t", "id = -1")
    else:
        store.alter_topic("t", add_columns={"added": "int64"})
        rows[10]["added"] = 1
    positions = together(*(topic.apush(row, key=row["id"]) for row in rows))
    current_topic = store.topic("t")
    assert values_at(current_topic, positions, "id") == list(range(30))
    assert current_topic.read(where="id >= 0").read_all().num_rows == 30
    partitions = [current_topic.choose(None, b"%d" % number)[0] for number in range(30)]
    assert [position.partition for position in positions] == partitions


def test_requests_stay_within_the_topics_limits(store):
    small_batches = store.create_topic("small", max_batch_bytes=4096, max_record_bytes=2048)
    positions = together(*(small_batches.apush(bytes(1000)) for _ in range(20)))
    assert [position.offset for position in positions] == list(range(20))


def test_delay_applies_only_to_its_own_push(store):
    topic = store.create_topic("t")
    together(topic.apush(b"later", delay=3600), topic.apush(b"now"))
    with store.channel("t", "work", create=True) as channel:
        assert [delivery.record.value for delivery in channel.receive(5, timeout=30)] == [b"now"]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("columns", [None, ["text"], [], ["unknown"]])
def test_shared_lookups_equal_plain_ones(table, columns):
    table.delete(3)
    chance = random.Random(0)
    keys = [*range(25), 1, (2,), {"id": 4}, "one", (1, 2), 2**70, None]
    key_lists = [chance.choices(keys, k=chance.randrange(5)) for _ in range(15)] + [range(200), "text"]
    rows = together(*(table.aget(key, columns=columns) for key in keys))
    assert classes_for_errors(rows) == [outcome_of(table.get, key, columns=columns) for key in keys]
    for metadata in (None, ["_offset", "_key"]):
        options = {"columns": columns, "metadata": metadata}
        tables = together(*(table.aget_many(key_list, **options) for key_list in key_lists))
        assert classes_for_errors(tables) == [outcome_of(table.get_many, key_list, **options) for key_list in key_lists]


def test_gets_take_one_request_and_return_separate_rows(table):
    with count_calls(table._log, "read_keys") as reads:
        rows = together(*(table.aget(number % 20) for number in range(200)))
        assert together(table.aget(98), table.aget(99)) == [None, None]
    assert reads.call_count == 2
    assert [row.pop("text") for row in rows] == [f"row {number % 20}" for number in range(200)]


def test_gets_without_a_schema_return_values(store):
    topic = store.create_topic("t")
    topic.push_many([b"old", b"new", b"", None], keys=["a", "a", "b", "c"])
    assert together(*map(topic.aget, "abcd")) == [b"new", b"", None, None]


def test_get_does_not_join_a_lookup_that_has_begun(table, monkeypatch):
    replies = HeldReplies(monkeypatch, table._log, "read_keys")

    async def main():
        early_get = asyncio.create_task(table.aget(1))
        await eventually(lambda: replies.count)
        await table.apush({"id": 1, "text": "new"})
        late_get = asyncio.create_task(table.aget(1))
        await asyncio.sleep(0)
        replies.release()
        return await asyncio.gather(early_get, late_get)

    assert [row["text"] for row in asyncio.run(main())] == ["row 1", "new"]


def test_gets_of_many_threads_share_a_lookup(table, monkeypatch):
    replies = HeldReplies(monkeypatch, table._log, "read_keys")
    unshared_count = MAX_DIRECT_CALLS + 1
    with ThreadPoolExecutor(20) as threads:
        gets = [threads.submit(table.get, number) for number in range(unshared_count)]
        until(lambda: replies.count == unshared_count)
        gets += [threads.submit(table.get, number) for number in range(unshared_count, 20)]
        until(lambda: queued_count(table._log.shared_calls) == 20 - unshared_count)
        replies.release()
    assert [get.result()["id"] for get in gets] == list(range(20))
    assert replies.count == unshared_count + 1


def test_stalled_topic_and_cancelled_push_affect_no_other_call(table, topic, monkeypatch):
    replies = HeldReplies(monkeypatch, table._log, "append")

    async def main():
        first_push = asyncio.create_task(table.apush({"id": 100}))
        await eventually(lambda: replies.count)
        cancelled_push = asyncio.create_task(table.apush({"id": 101}))
        last_push = asyncio.create_task(table.apush({"id": 102}))
        assert (await topic.apush(b"e")).offset == 4
        first_push.cancel()
        cancelled_push.cancel()
        await asyncio.wait([first_push, cancelled_push])
        replies.release()
        return await last_push

    assert values_at(table, [asyncio.run(main())], "id") == [102]
    assert sorted(table.read(where="id >= 100").read_all()["id"].to_pylist()) == [100, 101, 102]


def test_acknowledgements_take_one_request_and_keep_their_errors(store, topic):
    with store.channel("letters", "work", create=True) as channel:
        expired, *_ = channel.receive(1, timeout=30)
        channel.empty()
        topic.push_many([b"job"] * 50)
        deliveries = []
        while len(deliveries) < 50:
            deliveries += channel.receive(50, timeout=30)
        with count_calls(channel, "_settle") as requests:
            outcomes = together(*(delivery.aack() for delivery in [expired, *deliveries]))
        assert classes_for_errors(outcomes) == [jjq.DeliveryExpired] + [None] * 50
        assert requests.call_count == 1
        assert channel.counts().acked == 50


async def close_during_request(handle, replies, first_call, *waiting_calls):
    """Closes a store or consumer while one call is in flight and the others wait. Returns their results or errors."""
    first_task = asyncio.create_task(first_call)
    await eventually(lambda: replies.count)
    outcomes = asyncio.gather(first_task, *waiting_calls, return_exceptions=True)
    await asyncio.sleep(0)
    closing = asyncio.create_task(handle.aclose())
    await asyncio.wait([closing], timeout=0.2)  # enough for a close that does not wait
    replies.release()
    await closing
    return await outcomes


@pytest.mark.slow
def test_closing_a_store_sends_its_waiting_pushes(store, reopen, topic, monkeypatch):
    monkeypatch.setattr("jjq.base.shared_calls._CLOSE_WAIT_S", WAIT_S)
    replies = HeldReplies(monkeypatch, topic._log, "append")
    pushes = [topic.apush(b"e", headers={"n": str(number)}) for number in range(20)]
    positions = asyncio.run(close_during_request(store, replies, *pushes))
    assert list(map(type, positions)) == [jjq.Position] * 20
    assert values_at(reopen().topic("letters"), positions) == [b"e"] * 20


@pytest.mark.slow
def test_closing_a_consumer_sends_its_waiting_acknowledgements(store, topic, monkeypatch):
    monkeypatch.setattr("jjq.base.shared_calls._CLOSE_WAIT_S", WAIT_S)
    channel = store.channel("letters", "work", create=True)
    acks = [channel.receive(1, timeout=30)[0].aack() for _ in range(4)]
    replies = HeldReplies(monkeypatch, channel, "_settle")
    assert asyncio.run(close_during_request(channel, replies, *acks)) == [None] * 4
    assert store.channel("letters", "work").counts().acked == 4


@pytest.mark.slow
def test_closing_a_subscriber_sends_its_waiting_commits(store, topic, monkeypatch):
    monkeypatch.setattr("jjq.base.shared_calls._CLOSE_WAIT_S", WAIT_S)
    subscriber = store.create_subscriber("letters", "reader")
    assert len(subscriber.poll(timeout=30)) == 4
    replies = HeldReplies(monkeypatch, subscriber, "commit")
    commits = [subscriber.acommit() for _ in range(MAX_UNSHARED_REQUESTS + 1)]
    assert asyncio.run(close_during_request(subscriber, replies, *commits)) == [None] * len(commits)


@pytest.mark.slow
@pytest.mark.embedded
def test_closing_a_store_waits_while_its_backlog_shrinks(store, reopen, topic, monkeypatch):
    monkeypatch.setattr("jjq.base.shared_calls.MAX_UNSHARED_REQUESTS", 1)
    push_many = topic.push_many

    def push_slowly(values):
        time.sleep(0.05)  # together, the pushes take longer than a close waits for a stalled one
        return push_many(values)

    monkeypatch.setattr(topic, "push_many", push_slowly)
    together(*(topic.apush_many([b"e"]) for _ in range(50)), store.aclose())
    assert reopen().topic("letters").count() == 54
