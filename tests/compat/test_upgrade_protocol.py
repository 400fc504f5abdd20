"""Releases of protocol 1 and this one refuse each other before any write, and work again after the upgrade."""

import contextlib
import json
import subprocess
import sys

import pyarrow as pa
import pytest
from pyarrow import flight

import jjq
from jjq import wire
from tests.compat.harness import V0_1, V0_17, run_cli
from tests.support.brokers import NO_CHILDREN
from tests.support.flight import RunningServer, code_of, failure
from tests.support.proxy import proxy

pytestmark = pytest.mark.slow

# Makes each kind of call, and returns the errors. Both releases run it.
CALLS = """
import io, jjq, pyarrow as pa

def prepare(store):
    topic = store.topic("t")
    subscriber = store.create_subscriber("t")
    channel = store.channel("t", "c", create=True)
    topic.push(b"first")

    def produce():
        with store.producer() as producer:
            producer.push("t", b"x").result()

    return {
        "read": store.topics,
        "push": lambda: topic.push(b"x"),
        "rows": lambda: topic.push_many([b"x", b"y"]),
        "batch": lambda: topic.push_table(pa.table({"value": [b"x"] * 1000})),
        "stage": lambda: topic.push_table(pa.table({"value": [b"x"]}), writer_id="w", batch_id=1),
        "object": lambda: topic.push_file(io.BytesIO(b"x")),
        "producer": produce,
        "create": lambda: store.create_topic("u"),
        "pop": lambda: subscriber.pop(),
        "receive": lambda: channel.receive(),
        "worker": lambda: channel.run(print),
    }

def errors_of(calls):
    errors = {}
    for name, call in calls.items():
        try:
            call()
            errors[name] = None
        except jjq.JjqError as error:
            errors[name] = error
    return errors
"""
CONNECTED_CLIENT = f"""{CALLS}
import json, sys
with jjq.connect(sys.argv[1]) as store:
    calls = prepare(store)
    print(flush=True)
    sys.stdin.readline()
    print(json.dumps({{name: error and [str(error), error.retryable] for name, error in errors_of(calls).items()}}))
"""
CONNECT = """
import jjq, sys
try:
    jjq.connect(sys.argv[1])
except jjq.JjqError as error:
    print(error.retryable, error)
"""


@contextlib.contextmanager
def released_broker(directory):
    """Serve a store with release 0.17.0, and yield the Flight port."""
    command = [sys.executable, "-m", "jjq", "serve", f"--store={directory}", "--json", NO_CHILDREN]
    command += ["--flight-port=0", "--no-http", "--log-level=error"]
    with subprocess.Popen(command, env=V0_17.environment(), stdout=subprocess.PIPE) as process:
        try:
            yield int(json.loads(process.stdout.readline())["flight"].rpartition(":")[2])
        finally:
            process.kill()


def act(port, name, body):
    with flight.connect(f"grpc://127.0.0.1:{port}") as client:
        (result,) = client.do_action(flight.Action(name, json.dumps(body).encode()))
        return json.loads(result.body.to_pybytes().partition(b"\0")[0])


def end_offsets(port):
    return {name: partitions[0][2] for _, name, partitions in act(port, "all_offsets", {})}


@pytest.mark.parametrize("release", [V0_1, V0_17], ids=str)
def test_earlier_client_is_told_to_upgrade(release, tmp_path):
    with contextlib.closing(RunningServer(tmp_path)) as server:
        printed = release.python("-c", CONNECT, f"jjq://127.0.0.1:{server.port}")
    assert printed.startswith("False ")
    assert "0.17.0" in printed
    assert f"upgrade the client to jjq {jjq.__version__}" in printed


def test_earlier_client_stops_when_its_broker_is_upgraded(tmp_path):
    with contextlib.ExitStack() as stack:
        with released_broker(tmp_path) as port:
            act(port, "create_topic", {"name": "t"})
            front = stack.enter_context(proxy(port))
            command = [sys.executable, "-c", CONNECTED_CLIENT, front.url]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            client = stack.enter_context(subprocess.Popen(command, env=V0_17.environment(), **pipes))
            stack.callback(client.kill)
            assert client.stdout.readline() == "\n"
        server = stack.enter_context(contextlib.closing(RunningServer(tmp_path)))
        front.target = server.port
        errors = json.loads(client.communicate("\n", timeout=60)[0])
        outcomes = {name: error and ("upgrade the client" in error[0], error[1]) for name, error in errors.items()}
        assert outcomes == dict.fromkeys(errors, (True, False))
        assert end_offsets(server.port) == {"t": 1}

        with jjq.connect(front.url) as upgraded_client:
            upgraded_client.topic("t").push(b"second")
            assert upgraded_client.topic("t").read().read_all()["value"].to_pylist() == [b"first", b"second"]


def test_client_refuses_an_earlier_broker_also_if_it_takes_over(tmp_path):
    program = {}
    exec(CALLS, program)
    with released_broker(tmp_path / "earlier") as port:
        with pytest.raises(jjq.ProtocolMismatch) as caught:
            jjq.connect(f"jjq://127.0.0.1:{port}")
        for fact in ("jjq 0.17.0", f"upgrade the broker to jjq {jjq.__version__}"):
            assert fact in str(caught.value)
        result = run_cli(["topic", "list", "--broker", f"jjq://127.0.0.1:{port}"])
        assert (result[0], "upgrade the broker" in result[2]) == (1, True)

        with (
            contextlib.closing(RunningServer(tmp_path / "current")) as server,
            proxy(server.port) as front,
            jjq.connect(front.url) as client,
        ):
            client.create_topic("t")
            calls = program["prepare"](client)
            client.backend.state.streams.close()  # a push on a broken stream has an unknown outcome
            front.target = port
            front.cut()
            errors = program["errors_of"](calls)
            assert {name: type(error) for name, error in errors.items()} == dict.fromkeys(calls, jjq.ProtocolMismatch)
            assert [name for name, error in errors.items() if error.outcome or error.retryable] == []
            assert end_offsets(port) == {}

            front.target = server.port
            front.cut()
            client.topics()
            client.topic("t").push(b"second")
            assert end_offsets(server.port) == {"t": 2}


@pytest.mark.exhaustive
def test_own_client_with_a_session_works_once_it_sends_the_number(tmp_path):
    body = {"args": {"name": "t"}, "session": "a session", "id": 1}
    with released_broker(tmp_path) as port:
        topic_id = act(port, "create_topic", body)["id"]
    with contextlib.closing(RunningServer(tmp_path)) as server:
        assert code_of(failure(lambda: act(server.port, "topic", body))) == "protocol_mismatch"
        body["args"]["protocol"] = wire.PROTOCOL
        assert act(server.port, "topic", body)["id"] == topic_id

        # Without a session, it needs no number.
        batch = pa.record_batch({"_key": pa.nulls(1, pa.binary()), "_headers": pa.nulls(1), "value": pa.array([b"a"])})
        descriptor = flight.FlightDescriptor.for_command(json.dumps({"append": topic_id}))
        writer, replies = server.client.do_put(descriptor, batch.schema)
        with writer:
            writer.write_with_metadata(batch, b'{"partition": 0}')
            assert json.loads(replies.read().to_pybytes())["start"] == 0
