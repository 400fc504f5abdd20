"""Every operation with every kind of token, over HTTP and Flight. Permitted calls succeed, and all others are refused."""

import contextlib
import http.client
import io
import json
import threading
from collections.abc import Callable, Iterator
from hashlib import sha256
from typing import Any
from urllib.parse import quote, urlencode

import pyarrow as pa
import pytest
from pyarrow import flight

import jjq
from jjq.errors import Forbidden, InvalidArgument, JjqError, Unauthorized
from jjq.plans.overlaps import as_overwrite
from jjq.server.auth.guard import PERMISSION_FOR
from jjq.server.auth.tokens import TokenFile
from jjq.server.http.app import all_operations
from jjq.server.http.routing import Operation
from jjq.server.settings import tokens_in
from tests.support.brokers import serving
from tests.support.permissions import KINDS, MAY, RIGHTS, STRANGERS, World


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    path = tmp_path_factory.mktemp("world") / "store"
    with jjq.open(path) as store:
        file, tokens = TokenFile(tokens_in(path)), {"none": None, "wrong": "jjq_" + "x" * 43}
        tokens |= {kind: file.create(kind.replace(" ", "-"), **rights)[0] for kind, rights in RIGHTS.items()}
        tokens["expired"] = file.create("expired", admin=("*",), expires_in_us=1)[0]
        tokens["revoked"] = file.create("revoked", admin=("*",))[0]
        file.revoke("revoked")
        with serving(path, "--events-topic", "t") as broker:
            yield World(broker, tokens, store)


@pytest.mark.slow
def test_every_kind_of_token_is_covered(world: World) -> None:
    assert set(world.tokens) == set(KINDS)


# --- Flight ----------------------------------------------------------------------------------------------------------


def test_token_may_have_surrounding_whitespace(world: World) -> None:
    world.prepare()
    with jjq.connect(world.broker.flight, token=f" {world.tokens['read']}\r\n") as remote:
        assert remote.topic("t").name == "t"


_ONE = pa.table({"value": [b"x"]})
ByFlight = Callable[[Any, str], Any]  # takes a remote store and the name of its own topic
BY_FLIGHT: dict[str, tuple[str, str, ByFlight]] = {
    "topic.describe": ("any", "topic", lambda r, t: r.topic(t).describe()),
    "topic.describe, offsets": ("any", "topic", lambda r, t: r.topic(t).offsets()),
    "topic.create": ("admin", "topic", lambda r, t: r.create_topic(f"{t}-new", partitions=2)),
    "topic.alter": ("admin", "topic", lambda r, t: r.alter_topic(t, retention_bytes=1 << 30)),
    "topic.delete": ("admin", "topic", lambda r, t: r.delete_topic(t)),
    "topic.create, draft": ("admin", "topic", lambda r, t: r.draft_topic(f"{t}-new")),
    "topic.replace": ("admin", "topic", lambda r, t: _on_missing(r.swap_topic, f"#new:{'0' * 32}:{t}")),
    "topic.revert": ("admin", "topic", lambda r, t: _on_missing(r.revert_topic, t)),
    "topic.erase": ("admin", "topic", lambda r, t: r.erase_replaced(t)),
    "topic.erase, vacuum": ("admin", "topic", lambda r, t: r.vacuum(t, 0)),
    "topic.redact": ("admin", "topic", lambda r, t: r.redact(t, "false")),
    "topic.rename": ("admin", "topic", lambda r, t: _on_missing(r.rename_topic, f"{t}-old", f"{t}-new")),
    "topic.rename, out": ("admin", "store", lambda r, t: _on_missing(r.rename_topic, f"{t}-old", "outside")),
    "topic.rename, in": ("admin", "store", lambda r, t: _on_missing(r.rename_topic, "outside", f"{t}-new")),
    "namespace.alter": ("admin", "topic", lambda r, t: r.create_namespace(t)),
    "view.alter": ("admin", "topic", lambda r, t: r.backend.views().put(f"{t}-v", {}, "create")),
    "topic.empty": ("admin", "topic", lambda r, t: r.topic(t).empty()),
    "topic.trim": ("admin", "topic", lambda r, t: r.topic(t).trim("latest")),
    "topic.pause": ("admin", "topic", lambda r, t: r.topic(t).pause()),
    "topic.unpause": ("admin", "topic", lambda r, t: r.topic(t).unpause()),
    "push": ("write", "topic", lambda r, t: r.topic(t).push(b"x")),
    "push, many": ("write", "topic", lambda r, t: r.topic(t).push_many([b"x", b"y"])),
    "push, table": ("write", "topic", lambda r, t: r.topic(t).push_table(pa.table({"value": [b"x"]}))),
    "push, first use": ("write", "topic", lambda r, t: r.create_topic(f"{t}-used")),
    "push, exactly once": ("write", "topic", lambda r, t: r.topic(t).push_table(_ONE, writer_id=t[:99], batch_id=0)),
    "push, producer": ("write", "topic", lambda r, t: _by_producer(r, t)),
    "push, publish": ("write", "topic", lambda r, t: r.publish(t, b"x")),
    "commit": ("write", "topic", lambda r, t: _by_commit(r, t)),
    "push, object": ("write", "topic", lambda r, t: r.topic(t).push_file(b"pushed")),
    "read": ("read", "topic", lambda r, t: r.topic(t).read().read_all()),
    "read, object": ("read", "topic", lambda r, t: r.open_object(f"sha256:{sha256(t.encode()).hexdigest()}").close()),
    "read, objects": ("read", "store", lambda r, _: r.list_objects()),
    "read, segments": ("read", "topic", lambda r, t: r.topic(t).segments()),
    "read, slices": ("read", "topic", lambda r, t: list(r.read_slices(r.topic(t).plan(0, 0, 1)))),
    "read, times": ("read", "topic", lambda r, t: r.topic(t).reader.within(_one_slice(r, t), 0, 1)),
    "read, plans": ("read", "topic", lambda r, t: r.topic(t).reader.plan_all([(0, 0, 0, 1, 0)])),
    "read, bounds": ("read", "topic", lambda r, t: r.backend.connection.ask("bounds", topic_id=r.topic(t).id, ranges=[], columns=[])),
    "read, awaited": ("read", "topic", lambda r, t: r.await_records([(r.topic(t).id, 0, 99)], 1.0)),
    "read, subscription": ("read", "topic", lambda r, t: _by_subscription(r, t)),
    "subscriber.create": ("read", "topic", lambda r, t: r.create_subscriber(t)),
    "subscriber.use": ("read", "topic", lambda r, t: r.subscriber(f"{t}-s").pop(timeout=0)),
    "subscriber.use, lag": ("read", "topic", lambda r, t: r.subscriber(f"{t}-s").lag()),
    "subscriber.use, seek": ("read", "topic", lambda r, t: r.subscriber(f"{t}-s").seek("earliest")),
    "subscriber.delete": ("read", "topic", lambda r, t: r.delete_subscriber(f"{t}-s")),
    "channel.create": ("read", "topic", lambda r, t: r.channel(t, "new", create=True)),
    "channel.use": ("read", "topic", lambda r, t: r.channel(t, "c").receive(timeout=0)),
    "channel.use, counts": ("read", "topic", lambda r, t: r.channel(t, "c").counts()),
    "channel.pause": ("admin", "topic", lambda r, t: r.channel(t, "c").pause()),
    "channel.unpause": ("admin", "topic", lambda r, t: r.channel(t, "c").unpause()),
    "channel.empty": ("admin", "topic", lambda r, t: r.channel(t, "c").empty()),
    "channel.delete": ("admin", "topic", lambda r, t: r.delete_channel(t, "c")),
    "group.list, one": ("read", "topic", lambda r, t: r.group(f"{t}-g")),
    "group.reset": ("read", "topic", lambda r, t: r.reset_group(f"{t}-g", "latest")),
    "group.delete": ("read", "topic", lambda r, t: r.delete_group(f"{t}-g")),
    "transaction.abort": ("admin", "store", lambda r, t: _abort_missing(r, t)),
    "pipe.create": ("admin", "topic", lambda r, t: r.create_pipe(t, f"{t}-table", start="latest")),
    "pipe.create, registry": ("admin", "store", lambda r, t: r.create_pipe(t, f"{t}-table", registry="http://127.0.0.1:1")),
    "pipe.alter": ("admin", "topic", lambda r, t: r.alter_pipe(f"{t}-p", max_columns=9)),
    "pipe.rebuild": ("admin", "topic", lambda r, t: r.rebuild_pipe(f"{t}-p", accept_loss=True, wait=False)),
    "pipe.cancel_rebuild": ("admin", "topic", lambda r, t: r.cancel_rebuild(f"{t}-p")),
    "pipe.pause": ("admin", "topic", lambda r, t: r.pause_pipe(f"{t}-p")),
    "pipe.resume": ("admin", "topic", lambda r, t: r.resume_pipe(f"{t}-p")),
    "pipe.delete": ("admin", "topic", lambda r, t: r.delete_pipe(f"{t}-p")),
    "writer.list": ("read", "store", lambda r, t: r.writers()),
    "writer.reset": ("admin", "store", lambda r, t: r.reset_writer("t-w")),
    "job.retire": ("admin", "store", lambda r, t: r.retire_job("t-w")),
    "stats": ("read", "store", lambda r, t: r.stats()),
    "maintain": ("admin", "store", lambda r, t: r.maintain()),
    "verify": ("admin", "store", lambda r, t: r.verify()),
    "stats, of a topic": ("read", "topic", lambda r, t: r.stats(t)),
}  # fmt: skip
# Lists omit hidden items instead of refusing the request.
BY_LIST: dict[str, tuple[str, Callable[[Any], set[str]]]] = {
    "topic.list": ("any", lambda r: {each.name for each in r.topics()}),
    "topic.list, offsets": ("any", lambda r: set(r.offsets())),
    "subscriber.list": ("read", lambda r: {each.topic.name for each in r.subscribers()}),
    "group.list": ("read", lambda r: {topic for each in r.groups() for topic in each.topics}),
    "pipe.list": ("read", lambda r: {each.source for each in r.pipes()}),
    "channel.list": ("read", lambda r: {each.topic.name for each in r.channels()}),
}


def _on_missing(call: Callable[..., Any], *names: str) -> None:
    """Only a permitted caller learns that the topic does not exist."""
    with pytest.raises(jjq.TopicNotFound):
        call(*names)


def _abort_missing(remote: Any, name: str) -> None:
    with pytest.raises(InvalidArgument):
        remote.abort_transaction(name)


def _one_slice(remote: Any, topic: str) -> list[jjq.Slice]:
    return [jjq.Slice(remote.topic(topic).id, topic, 0, 0, 1, 0, 0)]


def _by_producer(remote: Any, topic: str) -> None:
    with remote.producer() as producer:
        producer.push(topic, b"x").result()


def _by_commit(remote: Any, topic: str) -> None:
    with remote.stage() as stage:
        stage.write(remote.topic(topic), pa.table({"value": [b"x"]}))
        remote.commit(stage.finish())


def _by_subscription(remote: Any, topic: str) -> None:
    with remote.pubsub(ignore_subscribe_messages=True) as subscription:
        subscription.subscribe(topic)


@pytest.fixture(scope="module")
def remotes(world: World) -> Iterator[dict[str, Any]]:
    """A connection for each valid token. Invalid tokens cannot connect."""
    with contextlib.ExitStack() as opened:
        found = {}
        for kind, token in world.tokens.items():
            if kind not in STRANGERS:
                found[kind] = opened.enter_context(jjq.connect(world.broker.flight, token=token))
        yield found


def test_flight_table_covers_every_operation() -> None:
    covered = {name.partition(",")[0] for name in (*BY_FLIGHT, *BY_LIST)}
    assert covered == set(PERMISSION_FOR)
    for name, (action, _, _) in BY_FLIGHT.items():
        assert PERMISSION_FOR[name.partition(",")[0]] == action


@pytest.mark.slow
@pytest.mark.sampled(20)
@pytest.mark.parametrize("operation", BY_FLIGHT)
def test_flight_enforces_token_permissions(world: World, remotes: dict[str, Any], operation: str) -> None:
    action, scope, run = BY_FLIGHT[operation]
    allowed = set()
    for kind in RIGHTS:
        topic = f"t-{operation}-{kind}".translate({ord(each): "-" for each in " ,"})
        world.prepare(topic)
        with contextlib.suppress(Forbidden):
            run(remotes[kind], topic)
            allowed.add(kind)
    assert allowed == MAY[action, scope]


@pytest.mark.sampled(fast=5)
@pytest.mark.parametrize("kind", RIGHTS)
@pytest.mark.parametrize("operation", BY_LIST)
@pytest.mark.slow
def test_flight_lists_show_only_permitted_items(
    world: World, remotes: dict[str, Any], operation: str, kind: str
) -> None:
    world.prepare("t")
    world.prepare("other")
    action, run = BY_LIST[operation]
    seen = {topic for topic in run(remotes[kind]) if topic in ("t", "other")}
    right, _, all_ = kind.partition(" ")
    if kind == "of another":
        assert seen == {"other"}
    elif right == "write" and action == "read":
        assert seen == set()
    else:
        assert seen == ({"t", "other"} if all_ else {"t"})


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", STRANGERS)
@pytest.mark.slow
def test_flight_refuses_every_unauthenticated_call(world: World, kind: str) -> None:
    token = world.tokens[kind]
    with pytest.raises(Unauthorized), jjq.connect(world.broker.flight, token=token) as remote:
        remote.topics()
    headers = [] if token is None else [(b"authorization", f"Bearer {token}".encode())]
    options = flight.FlightCallOptions(headers=headers)
    path = flight.FlightDescriptor.for_path("t")
    with flight.connect(world.broker.flight.replace("jjq://", "grpc://")) as client:
        known = _actions(world)
        assert len(known) > 30
        calls: list[Callable[[], Any]] = [
            *(lambda name=name: list(client.do_action(flight.Action(name, b"{}"), options)) for name in known),
            lambda: client.list_actions(options), lambda: list(client.list_flights(b"", options)),
            lambda: client.get_flight_info(path, options),
            lambda: client.do_get(flight.Ticket(b"{}"), options).read_all(), lambda: _put(client, path, options),
        ]  # fmt: skip
        for call in calls:
            with pytest.raises(flight.FlightUnauthenticatedError) as refusal:
                call()
            assert "Traceback" not in str(refusal.value)
        # Unimplemented calls report only that, to any client.
        for call in (lambda: client.get_schema(path, options), lambda: _exchange(client, path, options)):
            with pytest.raises((OSError, flight.FlightError), match=r"GetFlightInfo|DoExchange") as refusal:
                call()
            assert "Traceback" not in str(refusal.value)


def _actions(world: World) -> list[str]:
    options = flight.FlightCallOptions(headers=[(b"authorization", f"Bearer {world.tokens['admin all']}".encode())])
    with flight.connect(world.broker.flight.replace("jjq://", "grpc://")) as client:
        return [each.type for each in client.list_actions(options)]


def _put(client: Any, path: Any, options: Any) -> None:
    writer, _ = client.do_put(path, pa.schema([("value", pa.binary())]), options)
    with contextlib.suppress(pa.ArrowException):
        writer.write_batch(pa.record_batch({"value": [b"x"]}))
    writer.close()


def _exchange(client: Any, path: Any, options: Any) -> None:
    writer, reader = client.do_exchange(path, options)
    with writer:
        reader.read_chunk()


# --- HTTP ------------------------------------------------------------------------------------------------------------

OPERATIONS = {f"{each.method} {each.path}": each for each in all_operations() if each.action is not None}
SAMPLES = {
    "topic": "t", "channel": "c", "subscriber": "t-s", "writer": "t-w", "name": "t", "type": "x", "partition": "0",
    "offset": "0", "start": "0", "end": "1", "topics": "t*,other*", "group": "t-g", "pipe": "t-p",
}  # fmt: skip


def sample(operation: Operation) -> str:
    """A path with only its required parameters."""
    path, given = operation.path, {}
    for each in operation.parameters:
        value = SAMPLES.get(each.name, "x")
        if each.where == "path":
            path = path.replace(f"{{{each.name}}}", quote(value, safe=""))
        elif each.where == "query" and each.required:
            given[each.name] = value
    return f"{path}?{urlencode(given)}" if given else path


BODIES = {
    "POST /api/subscribers": b'{"topic": "t"}', "POST /api/topics": b'{"name": "t-new"}',
    "PATCH /api/topics/{topic}": b'{"retention_bytes": 1073741824}',
    "POST /api/subscribers/{subscriber}/seek": b'{"start": 0}', "POST /api/groups/{group}/reset": b'{"start": 0}',
    "POST /api/subscribers/{subscriber}/seek/preview": b'{"start": 0}',
    "POST /api/groups/{group}/reset/preview": b'{"start": 0}',
    "POST /api/groups/{group}/offsets": b'{"offsets": {"t": {"0": 0}}}',
    "POST /api/subscribers/{subscriber}/commit": b'{"next": ""}',
    "POST /api/pipes": b'{"source": "t", "target": "t-table", "start": "latest"}',
    "POST /api/commit": b'{"staged": [{"topic": "t"}]}', "POST /api/discard": b'{"staged": [{"topic": "t"}]}',
}  # fmt: skip


def ask(world: World, operation: Operation, token: str | None) -> int:
    """Return the response status without reading the body, because some responses never end."""
    host, _, port = world.broker.http.removeprefix("http://").partition(":")
    connection = http.client.HTTPConnection(host, int(port))
    try:
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        default = None if operation.method in ("GET", "HEAD", "DELETE") else b"{}"
        body = BODIES.get(f"{operation.method} {operation.path}", default)
        if body is not None:
            kinds = operation.body or {}
            headers["Content-Type"] = (
                "application/json" if "application/json" in kinds else next(iter(kinds), "text/plain")
            )
        connection.request(operation.method, sample(operation), body=body, headers=headers)
        return connection.getresponse().status
    finally:
        connection.close()


def test_http_has_operations_for_every_action_of_a_token() -> None:
    assert {PERMISSION_FOR[str(each.action)] for each in OPERATIONS.values()} == {"any", "read", "write", "admin"}


@pytest.mark.sampled(fast=5)
@pytest.mark.parametrize("name", OPERATIONS)
@pytest.mark.slow
def test_http_asks_unauthenticated_clients_for_a_token(world: World, name: str) -> None:
    world.prepare()
    assert {kind: ask(world, OPERATIONS[name], world.tokens[kind]) for kind in STRANGERS} == dict.fromkeys(
        STRANGERS, 401
    )


@pytest.mark.slow
@pytest.mark.sampled(30)
@pytest.mark.parametrize("name", OPERATIONS)
def test_http_enforces_token_permissions(world: World, name: str) -> None:
    operation = OPERATIONS[name]
    action = PERMISSION_FOR[str(operation.action)]
    names_topic = any(each.name == "topic" for each in operation.parameters)
    if operation.scope == "list":  # lists only permitted items
        allowed = set(RIGHTS)
    elif operation.scope == "transaction":  # an unknown one has no topics
        allowed = MAY[action, "store"]
    else:
        allowed = MAY[action, "topic" if operation.scope or names_topic else "store"]
    refused = {}
    # Permitted tokens go last, because they may delete the resource that the others must be refused.
    for kind in sorted(RIGHTS, key=lambda kind: kind in allowed):
        world.prepare()
        status = ask(world, operation, world.tokens[kind])
        assert status != 401
        assert status < 500, f"{kind}: {status}"
        refused[kind] = status == 403
    assert refused == {kind: kind not in allowed for kind in RIGHTS}


@pytest.mark.slow
def test_store_is_intact_after_all_operations(world: World) -> None:
    assert world.store.verify().ok
    with contextlib.suppress(JjqError):
        world.store.delete_topic("t")


def fetch(
    world: World, method: str, path: str, token: str | None, body: bytes | None = None, kind: str = "application/json"
) -> tuple[int, bytes]:
    host, _, port = world.broker.http.removeprefix("http://").partition(":")
    with contextlib.closing(http.client.HTTPConnection(host, int(port))) as connection:
        connection.request(method, path, body, headers={"Authorization": f"Bearer {token}", "Content-Type": kind})
        answer = connection.getresponse()
        return answer.status, answer.read()


@pytest.mark.parametrize(("kind", "named"), [("of another", False), ("read all", True)])
def test_not_found_errors_name_no_hidden_items(world: World, kind: str, named: bool) -> None:
    world.prepare()
    with contextlib.suppress(jjq.TopicNotFound):
        world.store.delete_topic("other")
    token = world.tokens[kind]
    with jjq.connect(world.broker.flight, token=token) as store:
        for ask in (lambda: store.topic("other"), lambda: store.subscriber("t-x")):
            with pytest.raises((jjq.TopicNotFound, jjq.SubscriberNotFound)) as caught:
                ask()
            assert ("; " in str(caught.value)) is named
    for path in ("/api/topics/other", "/api/subscribers/t-x"):
        status, body = fetch(world, "GET", path, token)
        assert status == 404
        assert (b"; " in body) is named


def test_channel_writes_nothing_that_its_creator_may_not_write(world: World) -> None:
    """It may neither create its topic on first use nor send dead letters to another token's topic."""
    world.prepare()
    token = world.tokens["read"]
    with jjq.connect(world.broker.flight, token=token) as store:
        with pytest.raises(jjq.TopicNotFound):
            store.backend.connection.act("channel", topic="t-none", name="c", create=True, settings={})
        for create in (False, True):
            with pytest.raises(Forbidden, match="'other'"):
                store.channel("t", "c", create=create, dead_letter="other")
        assert store.channel("t", "c", dead_letter="t.c.dead").dead_letter == "t.c.dead"
    assert fetch(world, "PUT", "/api/topics/t-none/channels/c", token, b"{}")[0] == 404
    assert fetch(world, "PUT", "/api/topics/t/channels/c", token, b'{"dead_letter": "other"}')[0] == 403
    assert fetch(world, "PUT", "/api/topics/t/channels/c", token, b'{"dead_letter": "t.c.dead"}')[0] == 200
    with jjq.connect(world.broker.flight, token=world.tokens["admin all"]) as store:
        assert store.channel("t", "c", dead_letter="other").dead_letter == "other"


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "seen"), [("read", ["t"]), ("read all", ["elsewhere", "t"])])
def test_topic_stats_name_no_hidden_topic(world: World, kind: str, seen: list[str]) -> None:
    world.prepare()
    with jjq.connect(world.broker.flight, token=world.tokens["admin all"]) as store:
        for name in ("t", "elsewhere"):
            subscriber = store.create_subscriber(
                store.create_topic(name, exist_ok=True).name, f"{name}-near", exist_ok=True
            )
            store.topic(name).push(b"x" * 100)
            subscriber.poll()
        listening = store.pubsub()
        listening.subscribe("t", "elsewhere")
        with jjq.connect(world.broker.flight, token=world.tokens[kind]) as other:
            stats = other.stats("t")
        assert [each["names"] for each in stats["subscriptions"]] == [sorted(seen)]
        in_memory = {each["topic"] for each in stats["hot"]["segments"]}
        assert sorted(in_memory & {"t", "elsewhere"}) == seen
        listening.close()
        for name in ("t-near", "elsewhere-near"):
            store.delete_subscriber(name)


def test_header_that_names_an_object_grants_no_access_to_it(world: World) -> None:
    """The object belongs to the topic that `push_file` wrote to. Anyone who knows its hash could push a header to their
    own topic.
    """
    world.prepare()
    world.store.create_topic("other", exist_ok=True).push_file(b"secret")
    reference = f"sha256:{sha256(b'secret').hexdigest()}"
    offset = world.store.topic("t").push(b"", headers={"jjq-object": reference.encode()}).offset
    path = f"/api/topics/t/partitions/0/records/{offset}/object"
    assert fetch(world, "GET", path, world.tokens["admin"])[0] == 403
    assert fetch(world, "GET", path, world.tokens["read all"]) == (200, b"secret")
    with jjq.connect(world.broker.flight, token=world.tokens["admin"]) as store, pytest.raises(Forbidden):
        store.open_object(reference)


def test_a_subscription_that_is_refused_holds_nothing(world: World) -> None:
    with jjq.connect(world.broker.flight, token=world.tokens["read"]) as store:
        for interest, error in (([["t", "other"], []], Forbidden), ([["t"], [""]], InvalidArgument)):
            with pytest.raises(error):
                store.backend.connection.act("get_message", handle=900, interest=interest, timeout=0)
        assert world.store.pubsub_channels() == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("path", ["records", "partitions/0/records/0/object"])
@pytest.mark.slow
def test_http_stream_ends_when_its_token_is_revoked(world: World, path: str) -> None:
    topic = world.store.create_topic("t-large", sync="none", exist_ok=True)
    topic.push_file(bytes(32 << 20))
    for _ in range(32):
        topic.push(bytes(1 << 20))
    file = TokenFile(tokens_in(world.store.path))
    token, _ = file.create("reads", read=("t-large",))
    host, _, port = world.broker.http.removeprefix("http://").partition(":")
    with contextlib.closing(http.client.HTTPConnection(host, int(port))) as connection:
        headers = {"Authorization": f"Bearer {token}", "Accept": "application/vnd.apache.arrow.stream, */*"}
        connection.request("GET", f"/api/topics/t-large/{path}", headers=headers)
        answer = connection.getresponse()
        assert answer.status == 200
        answer.read(1000)
        file.revoke("reads")
        with pytest.raises(http.client.IncompleteRead):
            answer.read()


@pytest.mark.slow
def test_a_wait_over_http_ends_when_its_token_is_revoked(world: World) -> None:
    """The wait consumes nothing, so the record remains for the next consumer."""
    world.prepare()
    file = TokenFile(tokens_in(world.store.path))
    token, _ = file.create("waits", read=("t",))
    subscriber = world.store.create_subscriber("t", "t-waits", start="latest")
    answers: list[tuple[int, bytes]] = []
    waiting = threading.Thread(
        target=lambda: answers.append(fetch(world, "POST", "/api/subscribers/t-waits/pop?timeout=60", token))
    )
    waiting.start()
    while (
        b'jjq_http_running{operation="pop_records"} 1'
        not in fetch(world, "GET", "/metrics", world.tokens["admin all"])[1]
    ):
        assert waiting.is_alive()
    file.revoke("waits")
    world.store.topic("t").push(b"after")
    waiting.join()
    assert answers[0][0] == 401
    record = subscriber.pop()
    assert record is not None
    assert record.value == b"after"


def test_a_conditional_commit_requires_read_permission(world: World) -> None:
    point = jjq.ReadPoint.of(world.store.create_topic("conditional", schema={"id": int}, key="id"))
    try:
        with jjq.connect(world.broker.flight, token=world.tokens["write all"]) as store, store.stage() as stage:
            stage.write("conditional", pa.table({"id": [1]}))
            files = stage.finish()
            with pytest.raises(jjq.Forbidden):
                store.commit(files, read_at=[point])
        with jjq.connect(world.broker.flight, token=world.tokens["admin all"]) as store:
            assert store.commit(files, read_at=[point]).rows == 1
    finally:
        world.store.delete_topic("conditional")


def test_an_empty_load_requires_write_permission(world: World) -> None:
    point = jjq.ReadPoint.of(world.store.create_topic("loaded", schema={"id": int}))
    try:
        with jjq.connect(world.broker.flight, token=world.tokens["read all"]) as store, pytest.raises(jjq.Forbidden):
            store.commit([], read_at=[as_overwrite(point, point.ends)])
    finally:
        world.store.delete_topic("loaded")


def test_writer_id_requires_write_permission_on_its_topics(world: World) -> None:
    """A batch committed by someone else, even an empty one, would cause the owner's batch to be refused."""
    world.prepare()
    for name in ("other", "t"):
        world.store.create_topic(name, exist_ok=True)
    world.store.reset_writer("theirs")
    world.store.topic("other").push_table(_ONE, writer_id="theirs", batch_id=7)
    with jjq.connect(world.broker.flight, token=world.tokens["read all"]) as store:
        for writer in ("theirs", "nobodys"):
            with pytest.raises(Forbidden, match="'read-all'"):
                store.commit([], writer, 99)
    with jjq.connect(world.broker.flight, token=world.tokens["write"]) as store:
        for commit in (
            lambda: store.commit([], "theirs", 99),
            lambda: store.commit([], "theirs", 7, rows_may_differ=True),
            lambda: store.topic("t").push_table(_ONE, writer_id="theirs", batch_id=99),
        ):
            with pytest.raises(Forbidden, match="writer 'theirs'") as refusal:
                commit()
            assert "'other'" not in str(refusal.value)
        store.commit([], "t-nothing", 1)
        with store.stage() as stage:
            stage.write("t", _ONE)
            (file,) = stage.finish()
    sink = io.BytesIO()
    with pa.ipc.new_stream(sink, _ONE.schema) as writer:
        writer.write_table(_ONE)
    body = {"staged": [json.loads(file.to_json())], "writer_id": "theirs", "batch_id": 99}
    for path, kind, data in (
        ("/api/topics/t/records?writer_id=theirs&batch_id=99", "application/vnd.apache.arrow.stream", sink.getvalue()),
        ("/api/commit", "application/json", json.dumps(body).encode()),
    ):
        status, answer = fetch(world, "POST", path, world.tokens["write"], data, kind)
        assert (status, json.loads(answer)["code"]) == (403, "forbidden")
    assert world.store.topic("other").push_table(_ONE, writer_id="theirs", batch_id=8).ranges
    world.store.discard([file])


def test_merging_a_schema_needs_permission_to_alter_the_topic(world: World) -> None:
    topic = world.store.create_topic("t-merged", schema={"a": int})
    with jjq.connect(world.broker.flight, token=world.tokens["write"]) as store:
        store.topic(topic.name).push_table(pa.table({"a": [1]}), merge_schema=True)
        with pytest.raises(Forbidden):
            store.topic(topic.name).push_table(pa.table({"b": [2]}), merge_schema=True)
    with jjq.connect(world.broker.flight, token=world.tokens["admin"]) as store:
        store.topic(topic.name).push_table(pa.table({"c": [3]}), merge_schema=True)
    topic.refresh()
    assert topic.read().read_all().to_pydict() == {"a": [1, None], "c": [None, 3]}
    world.store.delete_topic(topic.name)
