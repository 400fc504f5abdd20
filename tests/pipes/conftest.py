import contextlib

import pytest

import jjq
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings
from tests.support.registry import serving
from tests.support.tiers import shared_store_case


def pytest_generate_tests(metafunc):
    """Tests with a `store` run on both backends, and also through a broker if they take `through_broker`."""
    if "backend" in metafunc.fixturenames:
        remote = ["broker"] * ("through_broker" in metafunc.fixturenames)
        shared = [] if metafunc.definition.get_closest_marker("embedded") else [shared_store_case(metafunc)]
        metafunc.parametrize("backend", ["embedded", *shared, *remote])


@pytest.fixture
def through_broker():
    pass


@pytest.fixture
def location(backend, tmp_path, request):
    return request.getfixturevalue("shared").url if backend == "shared" else tmp_path / "store"


@pytest.fixture
def store(backend, location, monkeypatch):
    with contextlib.ExitStack() as stack:
        if backend == "broker":
            monkeypatch.setattr("jjq.engine.pipes.runner._REFRESH_S", 0.02)
            broker = Broker(ServerSettings(store=location, flight_port=0, http_port=0))
            stack.callback(broker.stop)
            yield stack.enter_context(jjq.connect(broker.start().flight))
        else:
            yield stack.enter_context(jjq.open(location, maintenance=False))


@pytest.fixture
def registry():
    with serving() as running:
        yield running


@pytest.fixture(autouse=True)
def short_registry_lag(monkeypatch):
    monkeypatch.setattr("jjq.decoding.registry._LAG_S", 0.05)


@pytest.fixture(autouse=True)
def bulk_parsing(request, monkeypatch):
    """The tests of type rules offer even their small batches to the bulk parser, which must decline the unusual ones."""
    if request.path.stem in ("test_json", "test_inference", "test_rescue"):
        monkeypatch.setattr("jjq.decoding.json_format._BULK_BYTES", 0)
