"""A release's redactions, replaced topics, daily loads and column layouts keep working in both kinds of store."""

import json

import pytest

import jjq
from jjq.format import layout
from tests.compat.cases import releases_since
from tests.compat.harness import V0_7
from tests.compat.reloaded_fixture import wide_rows
from tests.support.redaction import short_recheck
from tests.support.stores import assert_intact

__all__ = ["short_recheck"]

pytestmark = pytest.mark.parametrize("release", releases_since(V0_7))


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def store(request, release, tmp_path):
    if request.param == "shared":
        servers = map(request.getfixturevalue, ("database", "bucket"))
        location = release.restore("reloaded_shared_store", tmp_path, *servers)
    else:
        location = release.unpack("reloaded_store", tmp_path) / "store"
    with jjq.open(location, maintenance=False) as opened:
        opened.create_topic("unused")  # the first write to a restored database starts new lineages
        yield opened
    assert_intact(location)


def days(topic):
    return sorted(topic.read().read_all()["day"].to_pylist())


def point(directory, name, index):
    return jjq.ReadPoint.from_json(json.loads((directory / "points.json").read_text())[name][index])


def test_redacted_values_stay_erased_and_more_can_be_erased(store):
    assert store.redact("visits", "user = 3", columns=["email"]) == 1
    assert store.maintain().errors == []
    found = store.topic("visits").read().read_all().to_pydict()
    assert found == {"user": [0, None, 2, 3], "email": ["0@example.org", None, None, None]}
    assert store.subscriber("reader").pop().offset == 1


@pytest.mark.parametrize("index", range(3))
@pytest.mark.sampled(3, each="release")
def test_each_replaced_topic_can_be_restored(store, tmp_path, index):
    assert days(store.restore_topic("replaced", point(tmp_path, "replaced", index))) == [index + 1]


@pytest.mark.sampled(2, each="release")
def test_daily_load_continues_and_can_be_undone(store, tmp_path):
    before = store.topic("daily")
    assert store.overwrite_topic("daily", [{"day": 4}], "day = 4").id == before.id
    assert days(store.revert_topic("daily")) == [1, 2, 3]
    assert days(store.restore_topic("daily", point(tmp_path, "daily", 1))) == [1, 2]


@pytest.mark.sampled(2, each="release")
def test_columns_are_read_through_their_layout(store, tmp_path):
    assert any(layout.KEY in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    topic, rows = store.topic("wide"), wide_rows()
    assert topic.read(columns=["context"]).read_all() == rows.select(["context"])
    assert topic.read(where="context.n = 7").read_all() == rows.take([n for n in range(700, 800) if n % 5])
