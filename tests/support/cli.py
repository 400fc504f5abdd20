"""Fixtures that run the `jjq` command on each backend, and the default `store` fixture."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

import jjq
from jjq.engine.maintenance import scheduler
from tests.support.brokers import fork_brokers, serving
from tests.support.certificates import Certificates, create_certificates
from tests.support.forks import Forks
from tests.support.services import DUMMY_CREDENTIALS
from tests.support.tiers import backend_case, by_tier

COMMAND = Path(sys.executable).with_name("jjq")
BROKER_SHARE = 0.08  # the share of the tests that CI repeats through a broker


@dataclass
class Cli:
    """Runs commands against one store from a temporary working directory."""

    directory: Path
    store: Path | str  # a URL for a shared store
    forks: Forks
    environment: dict[str, str] = field(default_factory=dict)
    where: str = ""  # the directory or URL by which commands refer to the store

    def start(self, *arguments: str | Path, **options: Any) -> subprocess.Popen[bytes]:
        """Start the installed command without waiting for it."""
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        return subprocess.Popen(
            [COMMAND, *map(str, arguments)], cwd=self.directory, env=self.environment, **(streams | options)
        )

    def run(
        self, *arguments: str | Path, stdin: bytes | str = b"", code: int = 0, fresh: bool = False, said: bool = False
    ) -> subprocess.CompletedProcess[str]:
        """Run a command and assert its exit code.

        `fresh` uses a new interpreter instead of a fork. `said` states whether a successful command writes to stderr.
        """
        data = stdin.encode() if isinstance(stdin, str) else stdin
        command = [str(each) for each in (COMMAND, *arguments)]
        if fresh:
            done = subprocess.run(command, cwd=self.directory, env=self.environment, input=data, capture_output=True)
        else:
            done = self.forks.run(command, self.directory, self.environment, data)
        out, err = done.stdout.decode(), done.stderr.decode()
        assert done.returncode == code, f"jjq {' '.join(map(str, arguments))} -> {done.returncode}\n{out}\n{err}"
        assert "Traceback" not in err
        if code == 0:
            assert bool(err) == said
        return subprocess.CompletedProcess(done.args, done.returncode, out, err)

    def text(self, *arguments: str | Path, **options: Any) -> str:
        return self.run(*arguments, **options).stdout

    def json(self, *arguments: str | Path, **options: Any) -> Any:
        """Run a command with --json and parse its output as one document."""
        return json.loads(self.run(*arguments, "--json", **options).stdout)

    def lines(self, *arguments: str | Path, **options: Any) -> list[Any]:
        """Run a command with --json and parse its output as JSON Lines."""
        return [json.loads(line) for line in self.run(*arguments, "--json", **options).stdout.splitlines()]

    def error(self, *arguments: str | Path, code: int = 1, **options: Any) -> str:
        """Run a failing command and return its stderr, which must have one or two lines. Stdout must be empty."""
        done = self.run(*arguments, code=code, **options)
        assert done.stdout == ""
        assert 1 <= len(done.stderr.splitlines()) <= 2
        assert done.stderr.startswith("jjq")
        return done.stderr

    def open(self) -> jjq.Store:
        return jjq.open(self.store)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "cli_backend" in metafunc.fixturenames:
        embedded = metafunc.definition.get_closest_marker("embedded") is not None
        on_disk = metafunc.definition.get_closest_marker("on_disk") is not None
        shared = [] if on_disk else [pytest.param("shared", marks=pytest.mark.exhaustive)]
        broker = backend_case(metafunc, "broker", BROKER_SHARE)
        places = getattr(metafunc.module, "PLACES", ("directory", broker, *shared))
        metafunc.parametrize("cli_backend", ("directory",) if embedded else places)


def environment() -> dict[str, str]:
    kept = ("PATH", "PYTHONPATH", "HOME", "LANG", "COVERAGE_PROCESS_CONFIG", "OPENBLAS_NUM_THREADS")
    return (
        {name: os.environ[name] for name in kept if name in os.environ}
        | {"PYTHONWARNINGS": "error"}
        | DUMMY_CREDENTIALS
    )


@pytest.fixture(scope="session")
def forks() -> Iterator[Forks]:
    forks = Forks(environment() | by_tier(default={"QUICK_EXIT": "1"}, full={}))
    yield forks
    forks.end()


@pytest.fixture(scope="session", autouse=True)
def _forked_brokers() -> None:
    fork_brokers()


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[str]:
    """The URL of a Flight-only broker for the test's store."""
    with serving(tmp_path / "store", "--no-http") as served:
        yield served.flight


@pytest.fixture
def cli(tmp_path: Path, forks: Forks, cli_backend: str, request: pytest.FixtureRequest) -> Iterator[Cli]:
    """A command runner for the current backend. Tests marked `on_disk` can inspect the store's directory."""
    store = request.getfixturevalue("shared").url if cli_backend == "shared" else tmp_path / "store"
    if cli_backend != "broker":
        yield Cli(tmp_path, store, forks, environment() | {"JJQ_STORE": str(store)}, str(store))
        return
    address = request.getfixturevalue("broker")
    yield Cli(tmp_path, store, forks, environment() | {"JJQ_BROKER": address}, address)


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[jjq.Store]:
    from tests.support.connector_stores import close_stores  # imported late because it loads PySpark

    # Background maintenance, including that of the connector's stores, would change the files, statements and
    # plans that tests count.
    monkeypatch.setattr(scheduler, "INTERVAL_S", 3600.0)
    with jjq.open(tmp_path / "store") as opened:
        yield opened
    close_stores()


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return create_certificates(tmp_path_factory.mktemp("tls") / "certificates")
