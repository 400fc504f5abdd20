"""The change feed of a table without a key crosses the corrections that a release has made."""

import pytest

import jjq
from pyspark_jjq.adapter.history import list_history
from tests.compat.cases import releases_since
from tests.compat.corrected_feed_fixture import CHANGES, LOAD_NOTE, NUMBERS, changes
from tests.compat.harness import V0_18
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", releases_since(V0_18))


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def store(request, release, tmp_path):
    if request.param == "shared":
        servers = map(request.getfixturevalue, ("database", "bucket"))
        location = release.restore("corrected_feed_shared_store", tmp_path, *servers)
    else:
        location = release.unpack("corrected_feed_store", tmp_path) / "store"
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("unused")  # the first write to a restored database starts new lineages
        if request.param == "shared":  # a restored store removes no files until it adopts its bucket
            store.set_cold_store(request.getfixturevalue("bucket").url, adopt=True)
        yield store
    assert_intact(location)


def numbers(topic, **options):
    return sorted(topic.read(**options).read_all()["n"].to_pylist())


def test_feed_has_the_rows_of_released_and_new_corrections(store, tmp_path):
    point = jjq.ReadPoint.from_json((tmp_path / "point.json").read_text())
    assert numbers(store.topic("t")) == NUMBERS
    assert changes(store.topic("t"), point) == CHANGES
    assert changes(store.topic("t"), starting_version=3, ending_version=4) == CHANGES[1:3]

    store.delete_rows("t", "n = 20")
    store.topic("t").push({"n": 7})
    assert store.maintain(grace_us=0).errors == []
    assert changes(store.topic("t"), point) == [*CHANGES, [("delete", 20)], [("insert", 7)]]


def test_first_version_keeps_its_note_and_can_be_restored_until_a_vacuum(store):
    notes = {entry["version"]: entry["userMetadata"] for entry in list_history(store.topic("t"), None)}
    assert notes[1] == LOAD_NOTE
    assert numbers(store.restore_topic("t", version=1)) == list(range(6))
    store.vacuum("t", 0)
    with pytest.raises(jjq.DataLoss):
        numbers(store.topic("t"), version=3)
    assert numbers(store.topic("t")) == list(range(6))
