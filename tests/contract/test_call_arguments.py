"""A call that has to wait takes its arguments, its time and its delay when it is made."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

import jjq
from jjq.columns.deferral import deferred_until
from tests.support.callers import count_calls, together
from tests.support.pushed import all_records

HOUR_US = 3600 * 10**6


@dataclass
class Reading:
    number: int
    tags: list[str]


async def then(change):
    """Runs after the calls before it in `together` have been made, and before they are sent."""
    change()


def rows_of(topic):
    return topic.read().read_all().to_pylist()


@pytest.mark.sampled(3, fast=1)
@pytest.mark.parametrize("method", ["apush", "apush_many"])
@pytest.mark.parametrize("kind", ["dict", "dataclass", "new column", "near the limit"])
def test_row_that_is_reused_while_its_push_waits_is_stored_as_it_was(store, kind, method):
    topic = store.create_topic("t", schema=Reading, max_record_bytes=1000)
    row = {"number": 1, "tags": [""] * 200 if kind == "near the limit" else ["first"]}
    if kind == "new column":
        store.alter_topic("t", add_columns={"unit": str})
        row["unit"] = "C"
    expected_row = row | {"tags": list(row["tags"])}
    value = Reading(**row) if kind == "dataclass" else row
    fields = vars(value) if kind == "dataclass" else row
    headers = {"try": bytearray(b"1")}
    values = [value]

    def reuse():
        fields["number"] = 2
        fields["tags"].append("second")
        headers["try"][:] = b"2"
        values.clear()

    push = topic.apush(value, headers=headers) if method == "apush" else topic.apush_many(values, headers=[headers])
    together(push, then(reuse))
    assert rows_of(store.topic("t")) == [expected_row]
    assert [record.headers for record in all_records(store.topic("t"))] == [[("try", b"1")]]


def test_buffers_that_are_reused_while_their_calls_wait_are_stored_as_they_were(store):
    topic = store.create_topic("t")
    buffer = bytearray(b"old")
    calls = [
        topic.apush(buffer, key=buffer),
        topic.apush(memoryview(buffer), key=buffer),
        topic.apush_many([buffer], keys=[buffer]),
        store.apublish("t", buffer),
    ]
    together(*calls, then(lambda: buffer.__setitem__(slice(None), b"new")))
    records = all_records(topic)
    assert [record.value for record in records] == [b"old"] * 4
    assert sorted(record.key or b"" for record in records) == [b""] + [b"old"] * 3


def test_lookups_keep_their_keys_and_columns(store):
    table = store.create_topic("t", schema={"id": int, "text": str}, key="id")
    table.push_many([{"id": 1, "text": "one"}, {"id": 2, "text": "two"}])
    key = {"id": 1}
    keys = [1]
    columns = ["text"]

    def reuse():
        key["id"] = 2
        keys[0] = 2
        columns[0] = "id"

    row, rows, _ = together(table.aget(key, columns=columns), table.aget_many(keys, columns=columns), then(reuse))
    assert [row] == rows.to_pylist() == [{"text": "one"}]


@pytest.mark.parametrize(("method", "count_name"), [("aack_many", "acked"), ("areject_many", "dead")])
def test_settling_keeps_its_list_of_deliveries(store, topic, method, count_name):
    with store.channel("letters", "work", create=True) as channel:
        deliveries = channel.receive(1, timeout=30)
        later_deliveries = channel.receive(1, timeout=30)
        together(getattr(channel, method)(deliveries), then(lambda: deliveries.extend(later_deliveries)))
        assert getattr(channel.counts(), count_name) == 1


def test_timestamp_and_delay_count_from_the_call(store, monkeypatch):
    topic = store.create_topic("t", timestamps="producer")
    called_at = topic._log.now_us()
    clock = [called_at]
    monkeypatch.setattr(topic._log, "now_us", lambda: clock[-1])
    pushes = [topic.apush(b"a", delay=7200), topic.apush(b"b", delay=7200), topic.apush_many([b"c"], delay=7200)]
    together(*pushes, then(lambda: clock.append(called_at + HOUR_US)))
    times = [(record.timestamp, deferred_until(record.headers)) for record in all_records(topic)]
    assert times == [(called_at, called_at + 2 * HOUR_US)] * 3


def test_delay_of_a_requeue_counts_from_the_call(store, topic, monkeypatch):
    with store.channel("letters", "work", create=True) as channel:
        delivery, *_ = channel.receive(4, timeout=30)
        clock = [topic._log.now_us()]
        monkeypatch.setattr(channel._topic._log, "now_us", lambda: clock[-1])
        together(delivery.arequeue(3600), then(lambda: clock.append(clock[0] + HOUR_US)))
        assert [again.attempts for again in channel.receive(1, timeout=30)] == [2]


def test_invalid_pushes_through_many_handles_cost_one_refresh(store):
    store.create_topic("t", schema={"id": int})
    handles = [store.topic("t") for _ in range(5)]
    pushes = [handles[number % 5].apush({"id": number, "coupon": "x"}) for number in range(50)]
    pushes += [handles[number % 5].apush({"id": number}, partition=1) for number in range(50)]
    log_class = type(handles[0]._log)
    with count_calls(log_class, "row") as refreshes:
        refreshes.side_effect = lambda: handles[0].row
        *errors, position = together(*pushes, handles[1].apush({"id": 1}))
    assert refreshes.call_count == 1
    assert list(map(type, errors)) == [jjq.SchemaMismatch] * 50 + [jjq.InvalidArgument] * 50
    assert position.offset == 0


@pytest.mark.parametrize("key", [None, "id"])
def test_pushes_keep_their_order_and_one_request_if_some_have_a_new_column(store, key):
    topic = store.create_topic("t", schema={"id": int, "ratio": "float32", "tags": list[str]}, key=key)
    topic.push({"id": -1})
    store.alter_topic("t", add_columns={"unit": str})
    rows = [{"id": number, "ratio": 0.5, "tags": ["a"], "unit": "C" if number % 2 else None} for number in range(30)]
    sparse_rows = [{name: value for name, value in row.items() if value is not None} for row in rows]
    with count_calls(topic._log, "append_all") as appends:
        together(*map(topic.apush, sparse_rows))
    assert appends.call_count == 1
    assert topic.read(columns=list(rows[0])).read_all().select(list(rows[0])).to_pylist()[1:] == rows


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize("shape", ["value", "row", "batch", "awaited"])
def test_pushes_after_a_rename_fail_beside_pushes_under_the_new_name(store, shape):
    schema = None if shape == "value" else {"id": int}
    barrier = threading.Barrier(12)

    def push(topic):
        barrier.wait()
        try:
            if shape == "batch":
                return topic.push_many([{"id": 1}] * 4, keys=list("abcd"))
            if shape == "awaited":
                return asyncio.run(topic.apush({"id": 1}))
            return topic.push(b"late" if schema is None else {"id": 1})
        except jjq.TopicDeleted:
            return None

    with ThreadPoolExecutor(barrier.parties) as threads:
        for number in range(6):
            old_handle = store.create_topic("orders", schema=schema, partitions=4)
            new_handle = store.rename_topic("orders", f"archive{number}")
            handles = [old_handle] * 11 + [new_handle if number % 2 else old_handle]
            results = threads.map(push, handles)
            assert [result is not None for result in results] == [handle is new_handle for handle in handles]
            assert new_handle.count() == handles.count(new_handle) * (4 if shape == "batch" else 1)
