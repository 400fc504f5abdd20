"""An entry in the table of protocols is enough to start, advertise and monitor a server."""

import ast
import dataclasses
from pathlib import Path

import httpx
import pytest

import jjq
from jjq.server import protocols, run
from jjq.server.counters import RequestCounters
from jjq.server.http import metrics
from jjq.server.settings import ServerSettings

ECHO = protocols.Protocol(name="echo", server=f"{__name__}:EchoServer", scheme="echo")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings(ServerSettings):
    echo_port: int | None = None
    advertise_echo_port: int | None = None


class EchoServer:
    session_count = 3

    def __init__(self, store, settings, guard, ended, peers):
        self.requests = RequestCounters()

    def start(self):
        self.requests.begin("say")
        self.requests.end("say", "ok", 0.1)
        return 7

    def stop(self, grace):
        pass


@pytest.fixture(autouse=True)
def with_echo(monkeypatch):
    table = (ECHO, *protocols.PROTOCOLS)
    for module in (protocols, run, metrics):
        monkeypatch.setattr(module, "PROTOCOLS", table)


@pytest.mark.slow
def test_new_protocol_is_started_advertised_and_counted(shared):
    broker = run.Broker(Settings(store=shared.url, flight_port=0, http_port=0, echo_port=0, advertise_echo_port=77))
    addresses = broker.start()
    try:
        assert (addresses.echo, addresses.nsq) == ("echo://127.0.0.1:7", None)
        text = httpx.get(f"{addresses.http}/metrics", trust_env=False).text
        assert 'jjq_echo_requests_total{code="ok",operation="say"} 1.0' in text
        with jjq.connect(addresses.flight) as client:
            for (found,) in (shared.open().brokers(), client.brokers()):
                assert found.urls == {**addresses, "echo": "echo://127.0.0.1:77"}
                assert found.clients >= 3
    finally:
        broker.stop()


@pytest.mark.parametrize("ports", [{"echo_port": 4750}, {"echo_port": 65536}, {"advertise_echo_port": 0}])
def test_ports_of_a_new_protocol_are_checked(tmp_path, ports):
    with pytest.raises(jjq.InvalidArgument, match="echo_port"):
        Settings(store=tmp_path, **ports)


@pytest.mark.slow
def test_only_the_declared_interface_uses_the_engine():
    root = Path(run.__file__).parent
    users = {
        path.relative_to(root).as_posix()
        for path in root.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.Attribute) and node.attr in ("engine", "context", "backend")
    }
    assert users == {"operations/internals.py"}
