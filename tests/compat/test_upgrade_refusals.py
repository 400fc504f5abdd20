"""Settings that release 0.17.0 stored, and that a new topic or pipe cannot have, keep their meaning."""

import pytest

import jjq
from tests.compat.harness import V0_17

pytestmark = pytest.mark.slow

WRITE_STORE = """
import sys, jjq

with jjq.open(sys.argv[1], maintenance=False) as store:
    store.create_topic("prices", schema={"id": int}, key="id", retention="30 days").push({"id": 1})
    store.create_topic("raw").push(b'{"id": 1}')
    store.create_pipe("raw", "table", key="id", history="30M")
"""


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    path = tmp_path_factory.mktemp("refusals") / "store"
    V0_17.python("-c", WRITE_STORE, path)
    with jjq.open(path, maintenance=False) as opened:
        yield opened


def test_keyed_topic_keeps_its_retention_until_a_history_replaces_it(store):
    store.create_topic("prices", schema={"id": int}, key="id", retention="30 days", exist_ok=True).push({"id": 2})
    topic = store.alter_topic("prices", retention=None, history="30 days")
    assert topic.table()["id"].to_pylist() == [1, 2]


def test_pipe_with_a_history_in_m_goes_on(store):
    store.run_pipes()
    assert store.topic("table").config.history_us == 30 * 60 * 10**6
    assert store.topic("table").table()["id"].to_pylist() == [1]
