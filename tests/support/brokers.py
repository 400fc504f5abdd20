"""Run `jjq serve` in another process on free ports, and kill it when the test ends."""

import atexit
import contextlib
import json
import os
import signal
import socket
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import jjq
from jjq.server.auth.tokens import TokenFile
from jjq.server.protocols import PROTOCOLS
from jjq.server.settings import tokens_in
from tests.support.forks import Forked, Forks
from tests.support.ports import free_port
from tests.support.services import DUMMY_CREDENTIALS

COMMAND = Path(sys.executable).with_name("jjq")
INHERITED_VARIABLES = (
    "PATH",
    "PYTHONPATH",
    "HOME",
    "LANG",
    "TMPDIR",
    "COVERAGE_PROCESS_CONFIG",
    "OPENBLAS_NUM_THREADS",
)
PRELOADED = ("jjq.server.run", *(protocol.server.partition(":")[0] for protocol in PROTOCOLS))
# A child would start whenever the machine is slow. It lacks the broker's patches, and outlives a kill for a moment.
NO_CHILDREN = "--child-processes=0"

_forked_environment: dict[str, str] = {}  # brokers with exactly these variables are forked
_idle_forks: list[Forks] = []
os.register_at_fork(after_in_child=_forked_environment.clear)


@dataclass
class Served:
    """A running broker process, with its addresses and log."""

    process: subprocess.Popen[bytes] | Forked
    log_path: Path
    store: Path
    flight: str
    http: str
    ready: dict[str, Any] = field(repr=False)

    @property
    def port(self) -> int:
        """The Flight port."""
        return int(self.flight.rpartition(":")[2])

    def stop(self, by: signal.Signals = signal.SIGTERM) -> int:
        """Signal the broker, wait for it to exit and return its exit code."""
        self.process.send_signal(by)
        return self.process.wait()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def log(self) -> list[dict[str, Any]]:
        """Parse the broker's log. Every line must be JSON."""
        return [json.loads(line) for line in self.log_path.read_text(encoding="utf-8").splitlines()]


def environment(**more: str) -> dict[str, str]:
    """Return a minimal environment that inherits no jjq settings."""
    return (
        {name: os.environ[name] for name in INHERITED_VARIABLES if name in os.environ}
        | {"PYTHONWARNINGS": "error"}
        | DUMMY_CREDENTIALS
        | more
    )


def fork_brokers() -> None:
    """Let `serving` fork its brokers, which saves their imports. Benchmarks do not, because they measure the process."""
    _forked_environment.update(environment())


@contextlib.contextmanager
def _forked(command: Sequence[str], variables: dict[str, str], log_path: Path) -> Iterator[Forked]:
    try:
        forks = _idle_forks.pop()
    except IndexError:
        forks = Forks(variables, *PRELOADED)
        atexit.register(forks.end)
    try:
        with forks.running(command, Path.cwd(), variables, log_path) as process:
            yield process
    finally:
        _idle_forks.append(forks)


@contextlib.contextmanager
def _spawned(command: Sequence[str], variables: dict[str, str], log_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    with log_path.open("wb") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log, env=variables)
    with process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def serving(
    store: Path, *options: str | Path, through: Sequence[str] = (), fresh: bool = False, **variables: str
) -> Iterator[Served]:
    """Start a broker and wait until it is ready. `options` override the defaults; `through` is a launcher command.

    With `fresh`, `through` or `variables`, the broker is a new interpreter and a child of this process.
    In a test, it has no child processes unless `options` ask for them.
    """
    may_be_released = "PYTHONPATH" in variables  # an old release would refuse the flag
    if "PYTEST_CURRENT_TEST" in os.environ and not may_be_released:
        options = (NO_CHILDREN, *options)
    log_path = store.with_name(f"{store.name}-broker-{os.urandom(4).hex()}.log")
    log_path.parent.mkdir(parents=True, exist_ok=True)
    given = ["--store", store, "--flight-port", free_port(), "--http-port", free_port(), "--json", *options]
    variables = environment(**variables)
    start = _spawned if fresh or through or variables != _forked_environment else _forked
    with start([*through, str(COMMAND), "serve", *map(str, given)], variables, log_path) as process:
        line = process.stdout.readline()
        assert line, f"the broker ended with {process.wait()}: {log_path.read_text()}"
        ready = json.loads(line)
        yield Served(process, log_path, store, ready["flight"] or "", ready["http"] or "", ready)


def start_incomplete_request(broker: Served) -> socket.socket:
    """Send the headers of an HTTP request, and return once the broker is waiting for its body."""
    connection = socket.create_connection(("127.0.0.1", int(broker.http.rpartition(":")[2])))
    connection.sendall(
        b"POST /api/events?type=x HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\nExpect: 100-continue\r\n\r\n"
    )
    assert connection.recv(100).startswith(b"HTTP/1.1 100 ")
    return connection


def refused(store: Path, *options: str | Path, **variables: str) -> tuple[int, str]:
    """Return the exit code and stderr of a broker that fails to start."""
    done = subprocess.run(
        [COMMAND, "serve", "--store", store, "--flight-port", "0", "--http-port", "0", *map(str, options)],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        env=environment(**variables),
    )
    assert done.stdout == b""
    return done.returncode, done.stderr.decode()


def post_event(broker: Served, body: bytes, token: str | None = None, context: ssl.SSLContext | None = None) -> Any:
    request = urllib.request.Request(f"{broker.http}/api/events?type=test", data=body, method="POST")
    if token is not None:
        request.add_header("Authorization", f"Bearer {token}")
    with urllib.request.urlopen(request, context=context) as response:
        return json.loads(response.read())


def create_token_secret(store: Path, name: str, **rights: str) -> str:
    jjq.open(store, maintenance=False).close()
    secret, _ = TokenFile(tokens_in(store)).create(name, **{action: (globs,) for action, globs in rights.items()})
    return secret
