"""A table's history keeps the operations and counts that a release has stored for its versions."""

import json

import pytest

import jjq
from pyspark_jjq.adapter.history import list_history
from tests.compat.cases import releases_since
from tests.compat.counted_fixture import TABLES
from tests.compat.harness import V0_16
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", releases_since(V0_16))


def merge_metrics(inserted, updated, deleted):
    return {
        "numTargetRowsInserted": str(inserted),
        "numTargetRowsUpdated": str(updated),
        "numTargetRowsDeleted": str(deleted),
        "numOutputRows": str(inserted + updated),
    }


# Newest first, as in a history.
STATEMENTS = [
    ["MERGE", merge_metrics(inserted=1, updated=0, deleted=0)],
    ["DELETE", {"numDeletedRows": "2"}],
    ["UPDATE", {"numUpdatedRows": "4"}],
    ["MERGE", merge_metrics(inserted=3, updated=2, deleted=1)],
    ["WRITE", {"numOutputRows": "6"}],
    ["CREATE TABLE", {}],
]
UNITS = [(2, 0), (4, 1), (5, 2), (6, 2), (7, 2), (8, 2), (9, 3)]


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def location(request, release, tmp_path):
    if request.param == "shared":
        servers = map(request.getfixturevalue, ("database", "bucket"))
        location = release.restore("counted_shared_store", tmp_path / "fixture", *servers)
    else:
        location = release.unpack("counted_store", tmp_path / "fixture") / "store"
    assert_intact(location)
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("unused")  # the first write to a restored database starts new lineages
    yield location
    assert_intact(location)


@pytest.fixture
def released_histories(location, tmp_path):
    return json.loads((tmp_path / "fixture/history.json").read_text(encoding="utf-8"))


def read_history(topic):
    return [[entry["version"], entry["operation"], entry["operationMetrics"]] for entry in list_history(topic, None)]


def operations(history):
    """Return each version's operation and metrics, except for the version that a restored database adds."""
    return [[operation, metrics] for _, operation, metrics in history if operation != "RECOVER"]


def read_units(topic):
    rows = topic.read(latest_by_key=bool(topic.key)).read_all().to_pylist()
    return sorted((row["id"], row["units"]) for row in rows)


def test_histories_have_the_released_counts(location, released_histories):
    with jjq.open(location, maintenance=False) as store:
        for name, released_history in released_histories.items():
            topic = store.topic(name)
            assert read_units(topic) == UNITS
            assert read_history(topic)[-len(released_history) :] == released_history
        for name in TABLES:
            assert operations(read_history(store.topic(name))) == STATEMENTS
        assert operations(read_history(store.topic("streamed")))[0] == ["STREAMING UPDATE", {"numOutputRows": "7"}]


@pytest.mark.parametrize("name", TABLES)
@pytest.mark.sampled(2, each="release")
def test_counts_survive_a_delete_and_a_rename(location, name):
    with jjq.open(location, maintenance=False) as store:
        assert store.delete_rows(name, "units = 2") == 4
        store.rename_topic(name, "renamed")
        history = operations(read_history(store.topic("renamed")))
    assert history[-len(STATEMENTS) - 1 :] == [["DELETE", {"numDeletedRows": "4"}], *STATEMENTS]


@pytest.mark.parametrize("name", TABLES)
@pytest.mark.sampled(2, each="release")
def test_new_table_with_the_same_name_has_no_counts(location, name):
    with jjq.open(location, maintenance=False) as store:
        store.delete_topic(name)
        topic = store.create_topic(name, schema={"id": int})
        topic.push({"id": 1})
        assert topic.version_details() == {}


@pytest.mark.spark
@pytest.mark.sampled(1)
def test_spark_shows_the_released_counts_beside_those_of_a_new_merge(registered_spark, location):
    histories = registered_spark.call("tests.compat.counted_fixture:merge_again", str(location))
    for name in TABLES:
        assert operations(histories[name]) == [["MERGE", merge_metrics(inserted=2, updated=1, deleted=0)], *STATEMENTS]
