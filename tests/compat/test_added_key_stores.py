"""The tables to which a release has added a key keep their rows, their key and their earlier versions."""

import pytest

import jjq
from tests.compat.added_key_fixture import CURRENT_UNITS, FIRST_TIMESTAMP_US, MANUAL, ORIGINAL_UNITS
from tests.compat.cases import releases_since
from tests.compat.harness import V0_16, run_cli
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", releases_since(V0_16))


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def store(request, release, tmp_path):
    if request.param == "shared":
        servers = map(request.getfixturevalue, ("database", "bucket"))
        location = release.restore("added_key_shared_store", tmp_path, *servers)
    else:
        location = release.unpack("added_key_store", tmp_path) / "store"
    assert_intact(location)
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("unused")  # the first write to a restored database starts new lineages
        yield store
    assert_intact(location)


def read_units(topic, **options):
    """Return the sorted pairs of ID and units. Unlike a dict, they show a repeated row."""
    rows = topic.read(latest_by_key=bool(topic.key), **options).read_all().to_pylist()
    return sorted((row["id"], row["units"]) for row in rows)


def test_tables_keep_their_rows_and_settings(store):
    for name, partitions, units in (("unchanged", 2, ORIGINAL_UNITS), ("changed", 3, CURRENT_UNITS)):
        topic = store.topic(name)
        assert (topic.key, topic.partitions) == (("id",), partitions)
        assert (topic.config.comment, dict(topic.config.properties)) == ("Parts", {"team": "depot"})
        assert read_units(topic) == sorted(units.items())
        assert {number: topic.get(number)["units"] for number in units} == units
    assert store.topic("changed").get(2) is None


@pytest.mark.sampled(2, each="release")
def test_copied_records_keep_their_headers_timestamps_and_large_object(store):
    with store.create_subscriber("unchanged", start="earliest") as subscriber:
        records = [subscriber.pop(timeout=60) for _ in ORIGINAL_UNITS]
    *plain_records, file_record = sorted(records, key=lambda record: record.value["id"])
    assert [dict(record.headers) for record in plain_records] == [{"shelf": b"%d" % number} for number in range(8)]
    assert [record.timestamp - FIRST_TIMESTAMP_US for record in plain_records] == list(range(8))
    with store.open_object(file_record) as file:
        assert file.read() == MANUAL


@pytest.mark.parametrize("name", ["unchanged", "changed"])
@pytest.mark.sampled(2, each="release")
def test_new_writes_replace_the_copied_rows(store, name):
    topic = store.topic(name)
    assert store.alter_topic(name, key="id").id == topic.id
    topic.push_many([{"id": number, "units": -1} for number in range(10)])
    topic.delete(0)
    expected = [(number, -1) for number in range(1, 10)]
    assert read_units(topic) == expected
    assert store.maintain(grace_us=0).errors == []
    assert read_units(store.topic(name)) == expected


@pytest.mark.sampled(2, each="release")
def test_version_from_before_the_key_can_be_read_and_restored(store):
    topic = store.topic("changed")
    (key_version,) = topic.version_details()
    assert read_units(topic, version=key_version) == sorted(ORIGINAL_UNITS.items())
    restored = store.restore_topic("changed", version=key_version - 1)
    assert not restored.key
    assert read_units(restored) == sorted(ORIGINAL_UNITS.items())


@pytest.mark.sampled(2, each="release")
def test_key_can_be_reverted_and_added_again(store):
    reverted = store.revert_topic("unchanged")
    assert not reverted.key
    assert read_units(reverted) == sorted(ORIGINAL_UNITS.items())
    assert store.alter_topic("unchanged", key="id").get(3) == {"id": 3, "units": 30}


def test_rebuilt_catalog_keeps_the_added_key(release, tmp_path):
    path = release.unpack("added_key_store", tmp_path) / "store"
    for file in path.glob("catalog.db*"):
        file.unlink()
    assert run_cli(["repair", "--store", str(path)]).code == 0
    with jjq.open(path, maintenance=False) as store:
        topic = store.topic("changed")
        assert topic.key == ("id",)
        assert read_units(topic) == sorted(CURRENT_UNITS.items())
    assert_intact(path)
