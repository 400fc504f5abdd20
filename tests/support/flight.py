"""Flight servers in the test process, and the errors that plain Flight clients get."""

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pyarrow import flight

import jjq
from jjq import wire
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from tests.support.ports import free_port

WAIT_S = 20  # shorter than a request, so that a missed wake-up fails


@pytest.fixture
def start(tmp_path):
    servers = []

    def begin(port=None):
        settings = ServerSettings(store=tmp_path, flight_port=port or free_port())
        servers.append(FlightServer(embedded, settings, Guard(settings)))
        return servers[-1], servers[-1].start()

    with jjq.open(tmp_path, maintenance=False) as embedded:
        yield begin
        for server in servers:
            server.stop(30)


class RunningServer:
    """An in-process Flight server and its clients."""

    def __init__(self, directory: Path, **more: Any) -> None:
        self.directory = directory
        self.store = jjq.open(directory)
        settings = ServerSettings(store=directory, flight_port=0, **more)
        self.front = FlightServer(self.store, settings, Guard(settings))
        self.port = self.front.start()
        self.client = flight.FlightClient(f"grpc://127.0.0.1:{self.port}")

    def options(self, token: str | None) -> flight.FlightCallOptions:
        return flight.FlightCallOptions(
            headers=[] if token is None else [(b"authorization", f"Bearer {token}".encode())]
        )

    def act(self, name: str, body: Any = None, token: str | None = None) -> Any:
        data = body if isinstance(body, bytes) else json.dumps({} if body is None else body).encode()
        (result,) = self.client.do_action(flight.Action(name, data), self.options(token))
        return wire.decode(result.body)

    def close(self) -> None:
        self.client.close()
        self.front.stop(30)
        self.store.close()


def numbered(args: dict[Any, Any]) -> dict[Any, Any]:
    """Add the protocol's number, which the `args` of a session need."""
    return args | {"protocol": wire.PROTOCOL}


def failure(ask: Callable[[], object]) -> flight.FlightError | None:
    try:
        ask()
    except flight.FlightError as error:
        return error
    return None


def code_of(error: flight.FlightError) -> str:
    return str(json.loads(bytes(error.extra_info))["code"])


def until(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)
