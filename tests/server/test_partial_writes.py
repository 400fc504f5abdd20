"""Partial and uncertain writes over HTTP, Flight and the command line."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest
from pyarrow import flight

import jjq
from jjq import wire
from jjq.base.shared_calls import SharedCalls
from jjq.cli import main
from jjq.server.auth.guard import Guard
from jjq.server.flight import streams
from jjq.server.flight.actions import FlightState
from jjq.server.flight.server import FlightServer
from jjq.server.http.batching import PendingRecord, RecordPushes
from jjq.server.settings import ServerSettings
from tests.support.callers import together
from tests.support.http import http_serving
from tests.support.write_faults import VALUES, fail_partition, indexes_in, stored


@pytest.fixture
def front(tmp_path):
    with http_serving(tmp_path / "store") as found:
        yield found


@pytest.fixture
def topic(front):
    return front.store.create_topic("t", partitions=3, sync="none")


@pytest.fixture
def flight_port(front):
    settings = ServerSettings(store=front.store.path, flight_port=0)
    flight_server = FlightServer(front.store, settings, Guard(settings))
    yield flight_server.start()
    flight_server.stop(30)


@pytest.mark.parametrize(("partition", "retryable"), [(0, True), (1, False)])
def test_http_invites_a_retry_only_if_nothing_was_written(front, topic, monkeypatch, partition, retryable):
    fail_partition(monkeypatch, partition)
    records = [{"key": each.decode(), "value": each.decode()} for each in VALUES]
    answer = front.client.post("/api/topics/t/records", json={"records": records})
    body = answer.json()
    assert (answer.status_code, body["code"], body["retryable"]) == (503, "store_error", retryable)
    assert ("retry-after" in answer.headers) is retryable
    details = body.get("details", {})
    assert details.get("written_count", 0) == len(stored(topic))
    assert details.get("unwritten") == (None if retryable else indexes_in(1, 2))


@pytest.mark.parametrize("route", ["/pub?topic=one", "/mpub?topic=one", "/api/topics/one/records"])
def test_http_reports_an_uncertain_write(front, monkeypatch, route):
    fail_partition(monkeypatch, 0, after_writing=True)
    answer = front.client.post(route, content=b"1", headers={"content-type": "text/plain"})
    assert (answer.json()["retryable"], answer.json()["details"]["outcome"]) == (False, "unknown")
    assert "retry-after" not in answer.headers
    assert stored(front.store.topic("one")) == [b"1"]


@pytest.mark.slow
def test_http_push_interrupted_by_shutdown_is_not_retryable(front, topic, monkeypatch):
    started, answered, push = threading.Event(), threading.Event(), jjq.Topic.push_many

    def slow(*args, **options):
        started.set()
        answered.wait(30)
        return push(*args, **options)

    monkeypatch.setattr(jjq.Topic, "push_many", slow)
    with ThreadPoolExecutor() as pool:
        request = pool.submit(front.client.post, "/pub?topic=t", content=b"1")
        request.add_done_callback(lambda _: answered.set())
        assert started.wait(30)
        front.http.stop(1)
    body = request.result().json()
    assert (body["code"], body["retryable"], stored(topic)) == ("stopping", False, [b"1"])


@pytest.mark.parametrize("uncertain", [False, True])
def test_batched_requests_each_get_their_own_result(topic, monkeypatch, uncertain):
    fail_partition(monkeypatch, 1, after_writing=uncertain)
    pushes = RecordPushes(
        lambda _, items: topic.push_many([i.value for i in items], keys=[i.key for i in items]), SharedCalls
    )
    results = together(*(pushes.push("t", PendingRecord(v, v, None, 1)) for v in VALUES))
    rows = {(row["_partition"], row["_offset"]): row["value"] for row in topic.read().read_all().to_pylist()}
    succeeded = [VALUES[i] for i in indexes_in(0, 2)]
    assert [rows[results[i].partition, results[i].offset] for i in indexes_in(0, 2)] == succeeded
    assert {results[i].retryable for i in indexes_in(1)} == {not uncertain}
    assert stored(topic) == (VALUES if uncertain else succeeded)


def lose_reply(monkeypatch, refusals):
    """The broker drops its next reply to a stream, and then refuses one stream with each of these errors."""
    tell, sending, pending = streams.FlightUpload.send_reply, FlightState.upload_slot, []

    def lose(*args):
        monkeypatch.setattr(streams.FlightUpload, "send_reply", tell)
        pending.extend(refusals)
        raise flight.FlightUnavailableError("connection lost")

    def refuse(served):
        if pending:
            raise pending.pop()
        return sending(served)

    monkeypatch.setattr(streams.FlightUpload, "send_reply", lose)
    monkeypatch.setattr(FlightState, "upload_slot", refuse)


@pytest.mark.slow
def test_producer_resends_after_a_lost_reply_and_a_refusal(topic, flight_port, monkeypatch):
    lose_reply(monkeypatch, [jjq.TooManyRequests("busy", retry_after=0.01)])
    with jjq.connect(f"jjq://127.0.0.1:{flight_port}") as store, store.producer() as producer:
        assert producer.push("t", b"1").result().offset == 0
    assert stored(topic) == [b"1"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "push", [lambda t: t.push(b"1"), lambda t: t.push_file(b"content", b"1")], ids=["value", "file"]
)
def test_lasting_refusal_after_a_lost_reply_is_not_retryable(topic, flight_port, monkeypatch, push):
    lose_reply(monkeypatch, [jjq.TooManyRequests("busy", retry_after=3600)])
    with jjq.connect(f"jjq://127.0.0.1:{flight_port}") as store, pytest.raises(jjq.TooManyRequests) as caught:
        push(store.topic("t"))
    assert (caught.value.retryable, caught.value.outcome, stored(topic)) == (False, "unknown", [b"1"])


@pytest.mark.slow
def test_failure_whose_reply_was_lost_stays_retryable(topic, flight_port, monkeypatch):
    lose_reply(monkeypatch, [])
    fail_partition(monkeypatch, 0)
    with jjq.connect(f"jjq://127.0.0.1:{flight_port}") as store, pytest.raises(jjq.StoreError) as caught:
        store.topic("t").push_many(VALUES, partition=0)
    assert (caught.value.retryable, stored(topic)) == (True, [])


def test_plain_flight_stream_reports_its_earlier_batches(topic, flight_port, monkeypatch):
    fail_partition(monkeypatch, 1)
    batch = pa.record_batch({"value": pa.array(VALUES, pa.binary_view())})
    with flight.connect(f"grpc://127.0.0.1:{flight_port}") as client:
        writer, _ = client.do_put(flight.FlightDescriptor.for_path("t"), batch.schema)
        with pytest.raises(flight.FlightServerError) as caught, writer:
            writer.write_table(pa.Table.from_batches([batch, batch]))
    error = wire.unpack_error(wire.decode(caught.value.extra_info))
    assert (error.retryable, [(r.partition, r.start, r.end) for r in error.written]) == (False, [(0, 0, 20)])
    assert stored(topic) == VALUES


def test_cli_reports_the_written_part_of_a_batch(front, topic, monkeypatch, tmp_path, capsys):
    fail_partition(monkeypatch, 1)
    source = tmp_path / "rows.jsonl"
    source.write_text("".join(json.dumps({"k": each.decode()}) + "\n" for each in VALUES))
    assert main(["push", "t", str(source), "--key", "k", "--json", "--store", str(front.store.path)]) == 1
    error = json.loads(capsys.readouterr().err)["error"]
    assert (error["code"], error["retryable"], error["details"]["outcome"]) == ("store_error", False, "partial")
    assert error["details"]["written_count"] == topic.offsets()[0].end == len(indexes_in(0))
