"""A release's versions, views, defaults, consumer groups and streams that skip corrections keep working."""

import json

import pytest

import jjq
from tests.compat.cases import releases_since
from tests.compat.harness import V0_8
from tests.compat.keyed_fixture import serving
from tests.compat.versioned_fixture import MEMBER
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", releases_since(V0_8))


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def location(request, release, tmp_path):
    if request.param == "shared":
        servers = map(request.getfixturevalue, ("database", "bucket"))
        location = release.restore("versioned_shared_store", tmp_path / "fixture", *servers)
    else:
        location = release.unpack("versioned_store", tmp_path / "fixture") / "store"
    yield location
    assert_intact(location)


def numbers(topic, **options):
    return sorted(topic.read(**options).read_all()["number"].to_pylist())


def test_versions_can_be_listed_read_and_restored(release, location, tmp_path):
    history = json.loads((tmp_path / "fixture/versions.json").read_text())
    # Release 0.8.0 listed no version for the last push. Otherwise, only a restored database adds one.
    added = ["push"] if release == V0_8 else ["recover"] if isinstance(location, str) else []
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("unused")  # the first write to a restored database starts new lineages
        versions = (topic := store.topic("source")).versions()
        assert [each.operation for each in versions[: len(added)]] == added
        assert [[each.version, each.operation] for each in versions[len(added) :]] == history
        rows = [numbers(topic, version=each.version) for each in reversed(versions)]
        assert rows == [[], [1, 2], [2], [2, 3], [3], [3, 4]] + [[3, 4]] * added.count("recover")
        assert numbers(store.restore_topic("source", version=history[-2][0])) == [1, 2]


@pytest.mark.sampled(2, each="release")
def test_member_of_a_consumer_group_continues(location):
    with serving(location) as broker:
        wire = broker.wire()
        assert wire.committed("modern", "log") == 1
        request = {"member_epoch": 0, "subscribed_topic_names": ["log"], "topic_partitions": []}
        reply = wire.exchange("ConsumerGroupHeartbeat", **MEMBER, **request)
        assert [topic.partitions for topic in reply.assignment.topic_partitions] == [[0]]
        assert wire.commit("modern", "log", 2, "member", reply.member_epoch) == 0
        assert (wire.committed("modern", "log"), broker.store.group("modern").protocol) == (2, "consumer")


@pytest.mark.spark
@pytest.mark.sampled(2, each="release")
def test_view_default_and_stream_continue(registered_spark, location, tmp_path):
    viewed = registered_spark.call(
        "tests.compat.versioned_fixture:insert_and_copy", str(location), tmp_path / "fixture"
    )
    assert viewed == [(4, None), (5, "plain")]
    with jjq.open(location, maintenance=False) as store:
        assert numbers(store.topic("sink")) == [1, 2, 3, 4, 5]
