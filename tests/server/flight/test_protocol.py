"""The Flight server as other clients see it: plain pyarrow.flight and malformed input."""

import contextlib
import inspect
import json
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pyarrow import flight

import jjq
from jjq import wire
from jjq.server.flight.actions import ACTIONS
from tests.support.flight import RunningServer, code_of, failure, numbered
from tests.support.stores import assert_intact, without_active_file
from tests.support.tiers import by_tier

SECRET_PLACES = ("Traceback", 'File "', ".py", "site-packages")


@pytest.fixture
def front(tmp_path: Path) -> Iterator[RunningServer]:
    made = RunningServer(tmp_path / "store")
    yield made
    made.close()
    assert_intact(tmp_path / "store")


# --- pyarrow.flight by itself ----------------------------------------------------------------------------------------


def test_any_flight_client_can_read_and_push(front: RunningServer) -> None:
    front.act("create_topic", {"name": "events"})
    table = pa.table({"value": [b"a", b"b"], "key": [b"k", None]})
    descriptor = flight.FlightDescriptor.for_path("events")
    writer, reader = front.client.do_put(descriptor, table.schema)
    writer.write_table(table)
    assert json.loads(bytes(reader.read()))["ranges"][0][:3] == [0, 0, 2]
    writer.close()
    info = front.client.get_flight_info(descriptor)
    assert info.total_records == 2
    found = front.client.do_get(info.endpoints[0].ticket).read_all()
    assert found.schema == info.schema
    assert found.select(["value", "_offset", "_key"]).to_pylist() == [
        {"value": b"a", "_offset": 0, "_key": b"k"},
        {"value": b"b", "_offset": 1, "_key": None},
    ]
    command = flight.FlightDescriptor.for_command(
        b'{"topic": "events", "start": -1, "columns": ["value"], "metadata": []}'
    )
    (endpoint,) = front.client.get_flight_info(command).endpoints
    assert front.client.do_get(endpoint.ticket).read_all().to_pylist() == [{"value": b"b"}]
    assert [each.descriptor.path for each in front.client.list_flights()] == [[b"events"]]


def test_a_damaged_topic_hides_no_other(front: RunningServer) -> None:
    for name in ("bad", "good"):
        front.store.create_topic(name).push(b"x")
    with without_active_file(front.directory, front.store.topic("bad").id):
        assert [each.descriptor.path for each in front.client.list_flights()] == [[b"good"]]
        found = front.act("stats")
        assert [each["name"] for each in found["topics"]] == ["good"]
        assert [(each["topic"], each["what"]) for each in found["damaged"]] == [("bad", "topic")]
        assert str(front.directory) not in found["damaged"][0]["error"]
        with pytest.raises(flight.FlightError, match="missing"):
            front.client.get_flight_info(flight.FlightDescriptor.for_path("bad"))


def test_actions_are_listed_with_their_arguments_and_return_json(front: RunningServer) -> None:
    listed = {each.type: each.description for each in front.client.list_actions()}
    assert listed.keys() == ACTIONS.keys()
    assert listed["create_topic"].startswith("(name, partitions, schema, exist_ok, settings)")
    front.act("create_topic", {"name": "t", "partitions": 2, "settings": {"sync": "none"}})
    assert [each["name"] for each in front.act("topics")] == ["t"]


def test_repeated_session_request_is_executed_once(front: RunningServer) -> None:
    topic = front.store.create_topic("t")
    topic.push_many([b"a", b"b", b"c"])
    made = front.act("create_subscriber", {"topic": "t", "name": "s"})
    about = {"handle": 1, "subscriber": [made["name"], made["id"], made["topic_id"]]}

    def pop(number: int, **more: Any) -> list[bytes]:
        told = front.act("pop", {"args": numbered(about), "session": "a session", "id": number, **more})
        return [each[6] for each in told["records"]]

    assert [pop(1), pop(1), pop(2), pop(1, again=True)] == [[b"a"], [b"a"], [b"b"], [b"a"]]
    assert pop(3, done=3) == [b"c"]
    with pytest.raises(flight.FlightServerError, match="request 1"):
        pop(1)


def test_repeated_request_gets_the_reply_that_was_encoded_first(front: RunningServer, monkeypatch) -> None:
    results = []

    def report(call):
        results.append({"rows": [1]})
        return results[-1]

    monkeypatch.setitem(ACTIONS, "report", report)
    body = {"args": numbered({}), "session": "a session", "id": 1}
    assert front.act("report", body) == {"rows": [1]}
    results[0]["rows"].append(2)
    assert front.act("report", body | {"again": True}) == {"rows": [1]}
    assert len(results) == 1


def test_argument_names_that_are_not_text_are_refused(front: RunningServer) -> None:
    with pytest.raises(flight.FlightServerError) as caught:
        front.act("topic", {"args": wire.wrap_value(numbered({1: "t"}))})
    assert code_of(caught.value) == "invalid_argument"


def test_restarted_broker_refuses_requests_that_may_have_been_executed(front: RunningServer) -> None:
    body = {
        "args": numbered({"name": "t"}),
        "session": "a session",
        "id": 1,
        "once": True,
        "again": True,
        "broker": "another",
    }
    with pytest.raises(flight.FlightServerError, match="restarted") as caught:
        front.act("create_topic", body)
    assert code_of(caught.value) == "broker_unavailable"
    assert front.store.topics() == []


# --- errors ----------------------------------------------------------------------------------------------------------


def test_errors_keep_their_code_and_hide_server_details(front: RunningServer) -> None:
    topic = front.store.create_topic("t")
    with pytest.raises(flight.FlightServerError) as caught:
        front.act("topic", {"name": "tt"})
    assert code_of(caught.value) == "topic_not_found"
    assert "did you mean 't'" in str(caught.value)
    with front.store.stage() as stage:
        stage.write(topic, pa.table({"value": [b"v"]}))
        (file,) = stage.finish()
    front.store.discard([file])
    with pytest.raises(flight.FlightServerError) as missing:
        front.act("commit", {"staged": [file.to_json()]})
    assert code_of(missing.value) == "staged_file_missing"
    for error in (caught.value, missing.value):
        assert str(front.directory) not in str(error) + bytes(error.extra_info).decode()
        assert not any(each in str(error) for each in SECRET_PLACES)


def test_internal_error_hides_its_details(front: RunningServer, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise ZeroDivisionError(f"inside {front.directory}")

    monkeypatch.setitem(ACTIONS, "topics", fail)
    with pytest.raises(flight.FlightInternalError) as caught:
        front.act("topics")
    assert code_of(caught.value) == "error"
    assert not any(each in str(caught.value) for each in (*SECRET_PLACES, "ZeroDivision", str(front.directory)))


def test_damaged_batch_is_refused_and_never_read(front: RunningServer) -> None:
    front.act("create_topic", {"name": "t"})
    offsets, data = pa.py_buffer(b"\0\0\0\0\2\0\0\0"), pa.py_buffer(b"\xff\xfe")  # invalid UTF-8
    batch = pa.RecordBatch.from_arrays([pa.Array.from_buffers(pa.string(), 1, [None, offsets, data])], names=["value"])
    writer, reader = front.client.do_put(flight.FlightDescriptor.for_path("t"), batch.schema)

    def send() -> None:
        writer.write_batch(batch)
        reader.read()
        writer.close()

    with pytest.raises(flight.FlightServerError, match="the batch is damaged"):
        send()
    assert front.store.topic("t").offsets()[0].end == 0


@pytest.mark.parametrize("how", ["path", "append"])
@pytest.mark.slow
def test_batch_limit_applies_to_the_decoded_column_size(front: RunningServer, how: str) -> None:
    topic = front.store.create_topic("t", schema=pa.schema([(f"c{i}", pa.int64()) for i in range(4096)]))
    one, rows = pa.array(["x" * 1000]), 300_000
    texts = pa.DictionaryArray.from_arrays(
        pa.Array.from_buffers(pa.int8(), rows, [None, pa.py_buffer(bytes(rows))]), one
    )
    command = flight.FlightDescriptor.for_command(wire.encode({"append": topic.id}))
    for column in (texts, pa.nulls(1 << 28), pa.nulls(1 << 20)):
        batch = pa.record_batch({"c0": column, "_key": pa.nulls(len(column)), "_headers": pa.nulls(len(column))})
        batch = batch if how == "append" else batch.select(["c0"])
        where = command if how == "append" else flight.FlightDescriptor.for_path("t")
        writer, reader = front.client.do_put(where, batch.schema)

        def send(batch: pa.RecordBatch = batch, writer: Any = writer, reader: Any = reader) -> None:
            if how == "append":
                writer.write_with_metadata(batch, wire.encode({"partition": 0}))
            else:
                writer.write_batch(batch)
            if (answer := reader.read()) is not None:
                assert wire.decode(answer)["error"]["code"] == "record_too_large"
                writer.close()
                raise flight.FlightServerError(wire.decode(answer)["error"]["message"])
            writer.close()

        with pytest.raises(flight.FlightServerError, match="limit is"):
            send()
    assert topic.offsets()[0].end == 0


SAFE = settings(max_examples=100, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
# Errors echo their input, and Hypothesis draws strings from the source, so exclude those that would look like a leak.
TEXT = st.text(max_size=8).filter(lambda text: not any(each in text for each in SECRET_PLACES))
JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-5, 1 << 70) | st.floats() | TEXT | st.sampled_from(["t", "s", "0" * 32]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=6,
)
NOT_FUZZED = {"close_session", "maintain", "verify"}


@pytest.mark.sampled(38, fast=8)
@pytest.mark.parametrize("name", sorted(ACTIONS.keys() - NOT_FUZZED))
@pytest.mark.slow
def test_actions_answer_any_input_without_leaking_internals(front: RunningServer, name: str) -> None:
    topic = front.store.create_topic("t", exist_ok=True)
    topic.push(b"v")
    subscriber = front.store.create_subscriber("t", "s")
    channel = front.store.channel("t", "c", create=True)
    # These arguments are valid half of the time, so that requests get past validation.
    right = {
        "topic_id": topic.id, "topic": "t", "name": "t", "handle": 1, "subscriber": ["s", subscriber.id, topic.id],
        "channel": [topic.id, "c", channel.id, 10, "host", 7], "interest": [["t"], ["x*"]], "places": [[0, 0, 0]],
    }  # fmt: skip
    taken = [each for each in inspect.signature(ACTIONS[name]).parameters if each not in ("call", "timeout")]
    each_arg = {each: st.just(right[each]) | JSON if each in right else JSON for each in taken}
    given_args = st.fixed_dictionaries(each_arg) | st.dictionaries(st.sampled_from([*taken, "x"]), JSON)

    @settings(SAFE, max_examples=by_tier(default=12, full=40))  # there are sixty actions
    @given(given_args, st.booleans(), JSON)
    def fuzz(args: dict[str, Any], in_session: bool, more: Any) -> None:
        body: Any = {"args": numbered(args), "session": "a session", "id": more} if in_session else args
        if in_session and "handle" in args:
            del body["id"]  # otherwise most requests would fail on it
        error = failure(lambda: front.act(name, body))
        if error is not None:
            told = str(error)
            assert not any(each in told for each in SECRET_PLACES), told
            assert str(front.directory) not in told
            assert code_of(error) != "error", told

    fuzz()
    assert front.act("ping") is not None


@SAFE
@given(
    st.fixed_dictionaries(
        {"topic": st.just("t") | JSON},
        optional=dict.fromkeys(("topic_id", "start", "end", "columns", "metadata", "partitions", "x"), JSON),
    )
)
@pytest.mark.slow
def test_arbitrary_reads_are_planned_or_refused(front: RunningServer, command: dict[str, Any]) -> None:
    front.store.create_topic("t", exist_ok=True)
    descriptor = flight.FlightDescriptor.for_command(wire.encode(command))
    error = failure(lambda: front.client.get_flight_info(descriptor))
    assert error is None or code_of(error) != "error"


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("action", "args", "said"),
    [
        ("bounds", {"ranges": [[0, 0, 3, 0], [1, 0, 3, 0], [0, 2, 5, 0]], "columns": ["value"]}, "overlap"),
        ("within", {"ranges": [[0, 2, 5, 0], [0, 0, 2, 0]], "since": 0, "until": 1}, "ordered"),
        ("plan_all", {"ranges": [[0, 0, 0, 5, 0]] * 2}, "overlap"),
        ("bounds", {"ranges": [], "columns": ["value"] * 2}, "4,096"),
        ("bounds", {"ranges": [], "columns": [f"c{i}" for i in range(5000)]}, "4,096"),
        ("resolve", {"position": "latest", "partitions": [1, 0, 1]}, "a partition is named twice"),
    ],
)
@pytest.mark.slow
def test_plan_beyond_the_available_records_is_refused(
    front: RunningServer, action: str, args: dict[str, Any], said: str
) -> None:
    topic = front.store.create_topic("t", partitions=2)
    for partition in range(2):
        topic.push_many([b"x"] * 5, partition=partition)
    with pytest.raises(flight.FlightError, match=said) as caught:
        front.act(action, {"topic_id": topic.id, **args})
    assert code_of(caught.value) == "invalid_argument"


def test_planned_ranges_are_disjoint(front: RunningServer) -> None:
    topic = front.store.create_topic("t", partitions=2)
    topic.push_many([b"x"] * 5, partition=1)
    ranges = [[1, 0, 2, 0], [0, 0, 0, 0], [1, 2, 2, 0], [1, 3, 5, 0]]
    told = front.act("within", {"topic_id": topic.id, "ranges": ranges, "since": 0, "until": 1 << 62})
    assert [each[:3] for each in told] == [[1, 0, 2], [1, 3, 5]]


def test_pause_requires_a_boolean(front: RunningServer) -> None:
    topic = front.store.create_topic("t")
    channel = front.store.channel("t", "c", create=True)
    about = {"handle": 1, "channel": [topic.id, "c", channel.id, 10, "host", 7]}
    for action, args in (("pause_topic", {"topic_id": topic.id}), ("pause_channel", about)):
        with pytest.raises(flight.FlightError, match="paused"):
            front.act(action, {"args": numbered({**args, "paused": "no"}), "session": "a session"})
    assert not channel.paused


@pytest.mark.parametrize(("host", "pid"), [("h" * 256, 7), ("a\nb", 7), ("\x1b[2J", 7), ("h", -1), ("h", 1 << 31)])
@pytest.mark.slow
def test_consumer_host_and_pid_are_validated(front: RunningServer, host: str, pid: int) -> None:
    topic = front.store.create_topic("t")
    channel = front.store.channel("t", "c", create=True)
    about = {"handle": 1, "channel": [topic.id, "c", channel.id, 10, host, pid]}
    with pytest.raises(flight.FlightError, match="consumer host"):
        front.act("receive", {"args": numbered(about), "session": "a session"})
    assert channel.consumers() == []


@SAFE
@given(data=st.binary(max_size=200))
@pytest.mark.slow
def test_tickets_and_commands_of_any_bytes_are_refused(front: RunningServer, data: bytes) -> None:
    for ask in (
        lambda: front.client.do_get(flight.Ticket(data)).read_all(),
        lambda: front.client.get_flight_info(flight.FlightDescriptor.for_command(data)),
        lambda: front.act("topic", data),
    ):
        with pytest.raises(flight.FlightError) as caught:
            ask()
        assert code_of(caught.value) in ("invalid_argument", "topic_not_found", "invalid_name")


def test_a_ticket_cannot_name_a_file_or_a_topic_that_is_gone(front: RunningServer) -> None:
    made = wire.Ticket("0" * 32, (wire.TicketRange(0, 0, 5, 0),), pa.schema([]), (), 1000)
    with pytest.raises(flight.FlightServerError) as caught:
        front.client.do_get(flight.Ticket(made.pack())).read_all()
    assert code_of(caught.value) == "topic_deleted"


# --- stopping --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_stopping_broker_notifies_waiting_clients_and_disconnects_silent_ones(front: RunningServer) -> None:
    front.store.create_topic("t")
    table = pa.table({"value": [b"a"]})
    writer, reader = front.client.do_put(flight.FlightDescriptor.for_path("t"), table.schema)
    writer.write_table(table)
    assert reader.read() is not None  # the client now stays silent and leaves the stream open
    states: list[str] = []
    with jjq.connect(f"jjq://127.0.0.1:{front.port}", retry_s=0, on_state=states.append) as store:
        waiting = store.create_subscriber("t", start="latest")
        waited: list[BaseException] = []

        def wait() -> None:
            try:
                waiting.pop(timeout=None)
            except jjq.JjqError as error:
                waited.append(error)

        thread = threading.Thread(target=wait)
        thread.start()
        while not store.backend.connection._unanswered_numbers:
            pass
        front.front.stop(0.1)
        thread.join(60)
    assert [type(each) for each in waited] == [jjq.BrokerUnavailable]
    assert states == ["connected", "reconnecting", "closed"]
    with pytest.raises(flight.FlightError):
        writer.close()


@pytest.mark.slow
def test_broker_that_disconnects_clients_keeps_no_store_file_open(tmp_path: Path) -> None:
    """Otherwise its locks would be held until the process exits."""
    made = RunningServer(tmp_path / "store")
    made.store.create_topic("t")
    table = pa.table({"value": [b"a"]})
    writer, reader = made.client.do_put(flight.FlightDescriptor.for_path("t"), table.schema)
    writer.write_table(table)
    assert reader.read() is not None  # the client now stays silent
    made.front.stop(0.1)
    made.store.close()
    with pytest.raises(flight.FlightError):
        writer.close()
    made.client.close()
    opened = []
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            opened.append(os.readlink(f"/proc/self/fd/{number}"))
    assert [each for each in opened if each.startswith(str(tmp_path))] == []


# --- what is asked of a topic ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "columns",
    [
        [("wide", pa.binary(1 << 20))],
        [("value", pa.binary(1 << 20))],
        [("value", pa.binary()), ("value", pa.binary())],
    ],
    ids=["of no file", "of another type", "twice"],
)
def test_ticket_columns_must_belong_to_its_topic(front: RunningServer, columns: list[Any]) -> None:
    """Columns that no file has are filled with nulls. Clients write tickets, so a few bytes could otherwise allocate
    any amount of memory.
    """
    topic = front.store.create_topic("t")
    topic.push_many([b"v"] * 1000)
    made = wire.Ticket(topic.id, (wire.TicketRange(0, 0, 1000, 0),), pa.schema(columns), (), 1000)
    with pytest.raises(flight.FlightServerError, match="GetFlightInfo") as caught:
        front.client.do_get(flight.Ticket(made.pack())).read_all()
    assert code_of(caught.value) == "schema_mismatch"


def test_a_ticket_may_have_a_column_that_was_added_a_moment_ago(front: RunningServer) -> None:
    topic = front.store.create_topic("t", schema=pa.schema([("a", pa.int64())]))
    topic.push({"a": 1})
    front.act("describe", {"topic_id": topic.id})  # the broker caches the current schema
    with jjq.open(front.directory) as elsewhere:
        elsewhere.alter_topic("t", add_columns=pa.schema([("b", pa.string())]))
    schema = pa.schema([("a", pa.int64()), ("b", pa.string())])
    made = wire.Ticket(topic.id, (wire.TicketRange(0, 0, 1, 0),), schema, (), 1000)
    assert front.client.do_get(flight.Ticket(made.pack())).read_all().to_pylist() == [{"a": 1, "b": None}]


@pytest.mark.slow
def test_response_size_is_limited(front: RunningServer) -> None:
    """The server and the client both hold the entire response in memory, and gRPC allows up to 2 GiB."""
    topic = front.store.create_topic("t", sync="none")
    for _ in range(4):
        topic.push_many([bytes(1 << 20)] * 10)
    with jjq.connect(f"jjq://127.0.0.1:{front.port}") as store:
        subscriber = store.create_subscriber("t", "s")
        polls = []
        while records := subscriber.poll(500):
            polls.append([each.offset for each in records])
        assert [offset for each in polls for offset in each] == list(range(40))
        assert max(map(len, polls)) <= 16
        followed: list[int] = []
        for some in store.follow(store.topic("t"), {0: (0, 0)}):
            assert len(some) <= 16
            followed += [each.offset for each in some]
            if len(followed) == 40:
                break
        assert followed == list(range(40))


@pytest.mark.slow
def test_oversized_record_is_returned_alone(front: RunningServer) -> None:
    topic = front.store.create_topic("t", sync="none")
    topic.push_many([bytes(9 << 20)] * 3 + [b"small"] * 3)
    with jjq.connect(f"jjq://127.0.0.1:{front.port}") as store:
        subscriber = store.create_subscriber("t", "s")
        assert [[each.offset for each in subscriber.poll(max_bytes=None)] for _ in range(5)] == [
            [0],
            [1],
            [2],
            [3, 4, 5],
            [],
        ]
        follow = store.follow(store.topic("t"), {0: (0, 0)})
        assert [[each.offset for each in next(follow)] for _ in range(3)] == [[0], [1], [2]]
