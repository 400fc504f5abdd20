"""Keyed topics, Kafka groups and producer sequences that a release stored are continued, in both kinds of store."""

import pytest

import jjq
from jjq import recovery
from jjq.server.kafka.codes import Code
from tests.compat.cases import releases_since
from tests.compat.harness import V0_3
from tests.compat.keyed_fixture import KEY, PRODUCER, RESTARTED, send, serving
from tests.support.kafka import records_in
from tests.support.stores import assert_intact

USERS = {0: "first", 1: "second", 4: "first", 5: "first", 6: "first", 7: "first"}


@pytest.fixture(params=releases_since(V0_3))
def release(request):
    return request.param


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def location(request, release, tmp_path):
    if request.param == "directory":
        return release.unpack("keyed_store", tmp_path) / "store"
    database, bucket = map(request.getfixturevalue, ("database", "bucket"))
    return release.restore("keyed_shared_store", tmp_path, database, bucket)


def table(topic, **options):
    return topic.read(latest_by_key=True, **options).read_all().to_pylist()


def names(topic, **options):
    return {row["id"]: row["name"] for row in table(topic, **options)}


def assert_keyed_topics_continue(location):
    with jjq.open(location, maintenance=False) as store:
        users, composite = store.topic("users"), store.topic("composite")
        assert (users.key, composite.key) == (("id",), tuple(KEY))
        assert (names(users), table(composite)) == (USERS, [KEY | {"value": 1}])
        assert names(users, end="2023-11-14T22:13:20.000005Z") == dict.fromkeys(range(8), "first")
        # A new row replaces an old one only if its key has the same bytes and the same partition.
        users.push_many([{"id": number, "name": "third"} for number in range(3, 8)])
        users.delete(0)
        composite.push(KEY | {"value": 2})
        for _ in range(2):  # before and after compaction
            assert names(users) == {1: "second"} | dict.fromkeys(range(3, 8), "third")
            assert table(composite) == [KEY | {"value": 2}]
            assert store.maintain(grace_us=0).errors == []
        assert table(store.topic("emptied")) == [{"id": 2}]
    assert_intact(location)


def test_keyed_topics_continue(location):
    assert_keyed_topics_continue(location)


@pytest.mark.slow
def test_keyed_topics_continue_after_a_rebuild_of_the_catalog(release, tmp_path):
    path = release.unpack("keyed_store", tmp_path) / "store"
    for file in path.glob("catalog*.db*"):
        file.unlink()
    recovery.repair(path)
    assert_keyed_topics_continue(path)


@pytest.mark.sampled(2, each="release")
def test_kafka_producers_and_groups_continue(location):
    with serving(location) as broker:
        wire = broker.wire()
        assert [send(wire, PRODUCER, 0, n) for n in range(5)] == [(0, offset) for offset in range(2, 7)]
        assert send(wire, RESTARTED, 1, 0) == (0, 1)
        assert send(wire, RESTARTED, 0, 1)[0] == Code.INVALID_PRODUCER_EPOCH
        assert send(wire, PRODUCER, 0, 6)[0] == Code.OUT_OF_ORDER_SEQUENCE_NUMBER
        assert [send(wire, PRODUCER, 0, 5), send(wire, PRODUCER, 0, 5)] == [(0, 7), (0, 7)]
        assert broker.values("log") == [b"0", b"0", b"0", b"1", b"2", b"3", b"4", b"5"]

        assert {each.group_id for each in wire.call("ListGroups").groups} == {"plain", "joined"}
        assert wire.committed("plain", "log") == 2
        reply = wire.call("OffsetFetch", 7, group_id="joined", topics=[{"name": "log", "partition_indexes": [0]}])
        (committed,) = reply.topics[0].partitions
        assert (committed.committed_offset, committed.metadata) == (5, "note é")
        assert records_in(wire.fetch("log", 5).records)[0].value == b"3"
        assert sorted(each["records"] for each in broker.store.stats()["groups"]) == [3, 6]
        assert (wire.commit("joined", "log", 8), wire.committed("joined", "log")) == (0, 8)
    assert_intact(location)
