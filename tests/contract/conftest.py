"""Fixtures that run each contract test embedded, through a broker and on a shared store.

A test marked `embedded` runs only embedded. One that takes the `directory` fixture does not run on a shared store.
Without --all, only a share of the tests runs through a broker or on a shared store. Tests of reading also run on
topics that are evicted to a bucket.
"""

import inspect
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import jjq
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from tests.contract import eviction
from tests.support.tiers import broker_case, shared_store_case


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "backend" in metafunc.fixturenames:
        embedded = metafunc.definition.get_closest_marker("embedded") is not None
        uses_files = "directory" in inspect.signature(metafunc.function).parameters
        backends = ["embedded", broker_case(metafunc)]
        shared = shared_store_case(metafunc)
        reads = metafunc.definition.path.stem.removeprefix("test_") in eviction.MODULES
        reads &= "segments" not in metafunc.function.__code__.co_names  # eviction rolls and seals them
        in_bucket = [shared, pytest.param("evicted", marks=shared.marks)] if reads else [shared]
        metafunc.parametrize(
            "backend", backends[:1] if embedded else backends if uses_files else [*backends, *in_bucket]
        )


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """The store's directory, for either backend."""
    return tmp_path / "store"


@pytest.fixture
def location(backend: str, directory: Path, request: pytest.FixtureRequest) -> Iterator[Path | str]:
    """The argument for `jjq.open`."""
    if backend == "evicted":
        with eviction.evicting(directory, request.getfixturevalue("bucket").url):
            yield directory
    else:
        yield request.getfixturevalue("shared").url if backend == "shared" else directory


@pytest.fixture
def connect(backend: str, directory: Path, location: Path | str) -> Iterator[Callable[..., jjq.Store]]:
    """A function that opens the store or connects to its broker. It takes the options of `jjq.open`."""
    if backend != "broker":
        yield lambda **options: jjq.open(location, **options)
        return
    settings = ServerSettings(store=directory, flight_port=0)
    started: list[tuple[FlightServer, jjq.Store]] = []

    def begin(**options: object) -> jjq.Store:
        if not started or options:
            store = jjq.open(directory, **options)
            started.append((FlightServer(store, settings, Guard(settings)), store))
            port = started[-1][0].start()
            ports.append(port)
        return jjq.connect(f"jjq://127.0.0.1:{ports[-1]}", retry_s=0)

    ports: list[int] = []
    yield begin
    for front, store in started:
        front.stop(30)
        store.close()


@pytest.fixture
def reopen(connect: Callable[..., jjq.Store]) -> Iterator[Callable[..., jjq.Store]]:
    """A function that opens another handle on the same store. All handles are closed after the test."""
    opened: list[jjq.Store] = []

    def again(**options: object) -> jjq.Store:
        opened.append(connect(**options))
        return opened[-1]

    yield again
    for each in opened:
        each.close()


@pytest.fixture
def store(reopen: Callable[..., jjq.Store]) -> jjq.Store:
    return reopen()


@pytest.fixture
def topic(store: jjq.Store) -> jjq.Topic:
    """One partition that holds a, b, c, d."""
    topic = store.create_topic("letters", sync="none")
    topic.push_many([b"a", b"b", b"c", b"d"])
    return topic
