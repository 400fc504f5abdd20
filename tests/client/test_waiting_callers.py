"""Calls that wait together, through outages, restarts and refusals of a broker."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from pyarrow import flight

import jjq
from jjq.base.shared_calls import MAX_UNSHARED_REQUESTS
from jjq.client.log import _PutStream
from jjq.directory.log.partition import PartitionLog
from tests.support.brokers import create_token_secret
from tests.support.callers import count_calls, together
from tests.support.flight import RunningServer, start, until

__all__ = ["start"]


def stop(server, store):
    store.backend._session.streams.close()
    server.stop(30)
    store.backend.connection.ping()


def stored_values(topic):
    return topic.read().read_all()["value"].to_pylist()


@pytest.mark.slow
def test_ten_thousand_calls_wait_for_a_restart_in_few_threads(start):
    server, port = start()
    values = [b"%d" % number for number in range(8000)]
    with jjq.connect(f"jjq://127.0.0.1:{port}", retry_s=120) as store, store.producer() as producer:
        topic = store.create_topic("t")
        table = store.create_topic("table", schema={"id": "int64"}, key="id")
        table.push({"id": 1})
        producer.push("other", b"first").result()
        stop(server, store)
        producer.push("other", b"second")

        async def main():
            thread_count = threading.active_count()
            pushes = asyncio.gather(*map(topic.apush, values))
            gets = asyncio.gather(*(table.aget(1) for _ in range(1500)))
            flushes = asyncio.gather(*(producer.aflush() for _ in range(450)))
            batches = asyncio.gather(*(table.apush_many([{"id": 2}]) for _ in range(50)))
            await asyncio.sleep(0)
            assert threading.active_count() - thread_count <= MAX_UNSHARED_REQUESTS + 2
            start(port)
            return await asyncio.gather(pushes, gets, flushes, batches)

        positions, rows, *_ = asyncio.run(main())
        assert [position.offset for position in positions] == list(range(8000))
        assert stored_values(topic) == values
        assert rows == [{"id": 1}] * 1500
        assert (table.offsets()[0].end, producer.acknowledged) == (51, 2)


def test_threads_that_wait_for_a_restart_share_requests(start):
    server, port = start()
    values = [b"%d" % number for number in range(200)]
    with jjq.connect(f"jjq://127.0.0.1:{port}", retry_s=120) as store, ThreadPoolExecutor(200) as threads:
        topic = store.create_topic("t")
        stop(server, store)
        with count_calls(store.backend.connection, "next_request_number") as requests:
            pushes = [threads.submit(topic.push, value) for value in values]
            until(lambda: all(push.running() for push in pushes))
            start(port)
            positions = [push.result() for push in pushes]
        assert requests.call_count < 30
        assert dict(enumerate(stored_values(topic))) == {
            at.offset: value for at, value in zip(positions, values, strict=True)
        }


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("count", [6, 300])  # sent as Python values, and as an Arrow batch
@pytest.mark.parametrize("restarts", [True, False])
def test_shared_write_whose_reply_is_lost_is_stored_once(start, monkeypatch, count, restarts):
    server, port = start()
    send = _PutStream.send

    def lose_reply(stream, *arguments):
        monkeypatch.setattr(_PutStream, "send", send)
        send(stream, *arguments)
        stream.close()
        server.stop(30)
        if restarts:
            start(port)
        raise flight.FlightUnavailableError("the broker ended the stream")

    values = [b"%d" % number for number in range(count)]
    with jjq.connect(f"jjq://127.0.0.1:{port}", retry_s=60 if restarts else 0) as store:
        topic = store.create_topic("t", partitions=3)
        monkeypatch.setattr(_PutStream, "send", lose_reply)
        outcomes = together(*map(topic.apush, values))
        if restarts:
            assert [position[:2] for position in outcomes] == [(number % 3, number // 3) for number in range(count)]
        else:
            assert {(type(error), error.outcome) for error in outcomes} == {(jjq.BrokerUnavailable, "unknown")}
            assert [error.details["unknown_partition"] for error in outcomes] == [0, 1, 2] * (count // 3)
            start(port)
            store.backend.connection.retry_s = 60
        assert sorted(stored_values(topic)) == sorted(values)


@pytest.mark.slow
def test_calls_that_outlast_their_retries_fail_as_unwritten(start):
    server, port = start()
    with jjq.connect(f"jjq://127.0.0.1:{port}", retry_s=0.2) as store:
        topic = store.create_topic("t")
        stop(server, store)
        errors = together(*(topic.apush(b"lost") for _ in range(4000)))
        assert {(type(error), error.outcome) for error in errors} == {(jjq.BrokerUnavailable, None)}
        assert len(set(map(id, errors))) == 4000
        start(port)
        store.backend.connection.retry_s = 60
        assert asyncio.run(topic.apush(b"next")).offset == 0


def test_record_that_only_the_broker_refuses_fails_alone(tmp_path):
    server = RunningServer(tmp_path, max_record_bytes=1024)
    try:
        server.store.create_topic("t", partitions=2)
        with jjq.connect(f"jjq://127.0.0.1:{server.port}") as store:
            topic = store.topic("t")
            outcomes = together(*map(topic.apush, [b"small"] * 40 + [bytes(2000)] + [b"small"] * 9))
            assert list(map(type, outcomes)) == [jjq.Position] * 40 + [jjq.RecordTooLarge] + [jjq.Position] * 9
            assert stored_values(topic) == [b"small"] * 49
    finally:
        server.close()


@pytest.mark.parametrize("count", [6, 90])
def test_failed_partition_fails_only_its_own_pushes(start, monkeypatch, count):
    run_write = PartitionLog._run_write

    def fail_in_second_partition(log, *arguments):
        if log.partition == 1:
            raise jjq.StoreError("the disk failed")
        return run_write(log, *arguments)

    with jjq.connect(f"jjq://127.0.0.1:{start()[1]}") as store:
        topic = store.create_topic("t", partitions=3, sync="none")
        for _ in range(3):
            topic.push(b"first")
        monkeypatch.setattr(PartitionLog, "_run_write", fail_in_second_partition)
        outcomes = together(*(topic.apush(b"x", partition=number % 3) for number in range(count)))
        monkeypatch.undo()
        assert list(map(type, outcomes)) == [jjq.Position, jjq.StoreError, jjq.Position] * (count // 3)
        assert [bounds.end - 1 for bounds in topic.offsets()] == [count // 3, 0, count // 3]


def test_calls_of_different_tokens_never_share_a_request(tmp_path):
    with jjq.open(tmp_path) as store:
        store.create_topic("t", schema={"id": "int64"}, key="id").push({"id": 0})
    tokens = [create_token_secret(tmp_path, right, **{right: "t"}) for right in ("read", "write")]
    server = RunningServer(tmp_path)
    url = f"jjq://127.0.0.1:{server.port}"
    try:
        with jjq.connect(url, token=tokens[0]) as reader, jjq.connect(url, token=tokens[1]) as writer:
            topics = [reader.topic("t"), writer.topic("t")] * 3
            pushes = together(*(topic.apush({"id": 1}) for topic in topics))
            gets = together(*(topic.aget(0) for topic in topics))
    finally:
        server.close()
    assert list(map(type, pushes)) == [jjq.Forbidden, jjq.Position] * 3
    assert list(map(type, gets)) == [dict, jjq.Forbidden] * 3


def test_closing_in_an_outage_ends_the_waiting_pushes(start, monkeypatch):
    monkeypatch.setattr("jjq.base.shared_calls._CLOSE_WAIT_S", 0.05)
    server, port = start()
    with jjq.connect(f"jjq://127.0.0.1:{port}", retry_s=120) as store:
        topic = store.create_topic("t")
        stop(server, store)
        *errors, _ = together(*(topic.apush(b"lost") for _ in range(20)), store.aclose())
    assert list(map(type, errors)) == [jjq.StoreClosed] * 20
