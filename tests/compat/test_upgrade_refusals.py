"""The upgrade steps for the library's refusals, followed on a store that release 0.17.0 wrote."""

import pandas as pd
import pydantic
import pytest

import jjq
from tests.compat.harness import V0_17

WRITE_STORE = """
import sys, jjq, pydantic

class User(pydantic.BaseModel):
    name: str
    password: str = pydantic.Field("", exclude=True)

with jjq.open(sys.argv[1], maintenance=False) as store:
    store.create_topic("prices", schema={"id": int}, key="id", retention="30 days").push({"id": 1})
    store.create_topic("short", retention="30M")
    store.create_topic("users", schema=User).push(User(name="Ann", password="old"))
    store.create_topic("raw").push(b'{"id": 1}')
    store.create_pipe("raw", "table", key="id", history="30M")
"""


class User(pydantic.BaseModel):
    name: str
    password: str = pydantic.Field("", exclude=True)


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


def test_m_is_written_as_min(store):
    with pytest.raises(jjq.InvalidArgument):
        store.create_topic("short", retention="30M", exist_ok=True)
    store.create_topic("short", retention="30 min", exist_ok=True)


def test_pipe_with_a_history_in_m_goes_on(store):
    store.run_pipes()
    assert store.topic("table").config.history_us == 30 * 60 * 10**6
    assert store.topic("table").table()["id"].to_pylist() == [1]


def test_late_record_needs_retention_waits(store):
    with pytest.raises(jjq.InvalidArgument):
        store.topic("short").push(b"late", delay=3600)
    store.alter_topic("short", retention_waits=True).push(b"late", delay=3600)


def test_excluded_field_with_a_column_is_pushed_as_a_dict(store):
    topic = store.create_topic("users", schema=User, exist_ok=True)
    user = User(name="Bob", password="new")
    with pytest.raises(jjq.SchemaMismatch):
        topic.push(user)
    topic.push_many([dict(user), user.model_dump()])
    frame = pd.DataFrame({"name": ["Cy"]}, index=["label"])
    with pytest.raises(jjq.SchemaMismatch):
        topic.push_table(frame)
    topic.push_table(frame.reset_index(drop=True))
    assert topic.read().read_all()["password"].to_pylist() == ["old", "new", None, None]
