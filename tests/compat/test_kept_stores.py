"""A release's kept segments, released and rejected jobs, and update-mode checkpoints keep working."""

import pyarrow as pa
import pytest

import jjq
from tests.compat.cases import releases_since
from tests.compat.harness import V0_9
from tests.compat.kept_fixture import day
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", releases_since(V0_9))


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def location(request, release, tmp_path):
    if request.param == "shared":
        servers = map(request.getfixturevalue, ("database", "bucket"))
        location = release.restore("kept_shared_store", tmp_path / "fixture", *servers)
    else:
        location = release.unpack("kept_store", tmp_path / "fixture") / "store"
    yield location
    assert_intact(location)


@pytest.fixture
def store(request, location):
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("unused")  # the first write to a restored database starts new lineages
        if "://" in str(location):  # a restored store removes no files until it adopts its bucket
            store.set_cold_store(request.getfixturevalue("bucket").url, adopt=True)
        yield store


def assert_days(store, *numbers, **options):
    rows = store.topic("days").read(**options).read_all().select(["day", "n"])
    assert rows.to_pydict() == pa.concat_tables(map(day, numbers)).to_pydict()


def test_kept_segments_can_be_kept_again_and_outlive_the_replaced_topics(store):
    assert_days(store, 0, 2, 3)
    (deleted,) = (each.version for each in store.topic("days").versions() if each.operation == "delete")
    assert_days(store, 0, 1, 2, 3, version=deleted - 1)
    store.delete_rows("days", "day = 2")
    store.erase_replaced("days")
    assert store.maintain(grace_us=0).errors == []
    assert_days(store, 0, 3)


@pytest.mark.sampled(2, each="release")
def test_released_job_keeps_its_attempt_and_rejected_job_can_be_revived(store):
    channel = store.channel("jobs", "work")
    (released,) = channel.receive(3)
    assert (released.record.value, released.attempts) == (b"released", 1)
    released.ack()
    (letter,) = store.topic("failed").read(metadata=["_headers"]).read_all().to_pylist()
    assert b"no such customer" in [header["value"] for header in letter["_headers"]]
    channel.revive()
    assert [delivery.record.value for delivery in channel.receive(3)] == [b"rejected"]


@pytest.mark.spark
@pytest.mark.sampled(2, each="release")
def test_update_mode_stream_continues_with_its_state(registered_spark, store, location, tmp_path):
    store.topic("words").push_many([{"word": "a"}, {"word": "c"}])
    registered_spark.call("tests.compat.kept_fixture:count_words", str(location), tmp_path / "fixture")
    changes = store.topic("counts").read().read_all().to_pylist()
    assert sorted((row["word"], row["count"]) for row in changes) == [("a", 2), ("a", 3), ("b", 1), ("c", 1)]
