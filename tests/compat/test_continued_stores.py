"""A release's continued topics keep their consumers, and its streams with skipChangeCommits carry on."""

import pytest

import jjq
from tests.compat.cases import releases_since
from tests.compat.continued_fixture import correct
from tests.compat.harness import V0_10
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", releases_since(V0_10))


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def location(request, release, tmp_path):
    if request.param == "shared":
        servers = map(request.getfixturevalue, ("database", "bucket"))
        location = release.restore("continued_shared_store", tmp_path / "fixture", *servers)
    else:
        location = release.unpack("continued_store", tmp_path / "fixture") / "store"
    yield location
    assert_intact(location)


@pytest.fixture
def store(location):
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("unused")  # the first write to a restored database starts new lineages
        yield store


def numbers(topic, *start, **options):
    return topic.read(*start, **options).read_all()["number"].to_pylist()


def received(channel):
    return sorted(job.record.value["number"] for job in channel.receive(9))


@pytest.mark.parametrize("added", [[], [8]], ids=["unchanged", "corrected again"])
def test_consumers_resume_at_their_records(store, added):
    source = store.topic("source")
    assert numbers(source) == [2, 3, 4, 5, 6, 7]
    if added:
        store.overwrite_topic("source", [{"number": 8}], where="number = 8")
    assert [record.value["number"] for record in store.subscriber("reader").poll(9)] == [3, 4, 5, 6, 7, *added]
    (partition,) = store.group("group").partitions
    assert numbers(store.topic("source"), partition.position) == [4, 5, 6, 7, *added]
    assert received(store.channel("source", "work")) == [3, 5, 6, 7, *added]


@pytest.mark.sampled(2, each="release")
def test_dead_letter_from_before_the_corrections_can_be_revived(store):
    channel = store.channel("source", "work")
    assert channel.revive() == 1
    assert received(channel) == [2, 3, 5, 6, 7]


@pytest.mark.sampled(2, each="release")
def test_versions_from_before_the_corrections_can_be_read(store):
    source = store.topic("source")
    deletes = [each.version for each in source.versions() if each.operation == "delete"]
    assert [numbers(source, version=version) for version in deletes] == [[2, 3, 4, 5, 6], [1, 2, 3, 4, 5]]


@pytest.mark.spark
@pytest.mark.sampled(2, each="release")
def test_stream_passes_the_corrections_of_both_versions(registered_spark, store, location, tmp_path):
    store.delete_subscriber("reader")
    store.delete_channel("source", "work")
    correct(location, deleted=2, pushed=8)
    registered_spark.call("tests.compat.continued_fixture:copy", str(location), tmp_path / "fixture")
    assert sorted(numbers(store.topic("sink"))) == list(range(9))
