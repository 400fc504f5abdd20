"""Consumer groups, one request at a time: rebalances, fencing, and lag."""

import time

import httpx
import psycopg
import pytest

from jjq.cli import main
from jjq.server.kafka.codes import Code
from tests.support.brokers import create_token_secret
from tests.support.kafka import until
from tests.support.kafka_classic_groups import Member


def test_rebalance_fences_the_previous_generation(broker):
    broker.store.create_topic("t")
    first, second = Member(broker, protocols=("sticky", "range")).settle(), Member(broker)
    second.start_join()
    until(lambda: first.heartbeat() == Code.REBALANCE_IN_PROGRESS)
    assert first.commit(1) == 0  # it gives up its partitions
    old, led, followed = first.generation, first.join(), second.joined()
    assert (led.leader, led.protocol_name, len(led.members), followed.members) == (first.id, "range", 2, [])
    assert second.commit(2) == Code.REBALANCE_IN_PROGRESS
    second.send("SyncGroup")
    assert first.sync(**{first.id: b"1", second.id: b"2"}).assignment == b"1"
    assert second.wire.receive().assignment == b"2"
    assert first.wire.commit("g", "t", 3, first.id, old) == Code.ILLEGAL_GENERATION
    assert first.wire.commit("g", "t", 3) == first.wire.commit("g", "t", 3, "x", old + 1) == Code.UNKNOWN_MEMBER_ID
    assert (first.wire.committed("g", "t"), second.heartbeat()) == (1, 0)
    assert Member(broker, protocols=("other",)).join().error_code == Code.INCONSISTENT_GROUP_PROTOCOL


@pytest.mark.slow
def test_members_that_start_together_share_the_first_generation(broker, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.groups.group.INITIAL_DELAY_S", 1)
    members = [Member(broker) for _ in range(3)]
    for each in members:
        each.start_join()
    assert [each.joined().generation_id for each in members] == [1, 1, 1]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("timeout", [{"session_timeout_ms": 1000}, {"rebalance_timeout_ms": 500}], ids=str)
def test_silent_member_is_removed_and_cannot_commit(broker, timeout):
    broker.store.create_topic("t")
    silent, other = Member(broker, **timeout), Member(broker, **timeout)
    silent.join()
    assert [each.member_id for each in other.join().members] == [other.id]
    assert silent.commit(1) == Code.UNKNOWN_MEMBER_ID


def test_member_that_disconnects_while_joining_leaves_no_trace(broker):
    first, second = Member(broker).settle(), Member(broker)
    second.start_join()
    until(lambda: first.heartbeat() == Code.REBALANCE_IN_PROGRESS)
    second.wire.close()
    until(lambda: len(first.wire.call("DescribeGroups", groups=["g"]).groups[0].members) == 1)
    assert [each.member_id for each in first.join().members] == [first.id]


def test_restarted_static_member_keeps_its_assignment_and_fences_the_old_one(broker):
    old, new = Member(broker, instance="a").settle(), Member(broker, instance="a")
    assert (new.join().generation_id, new.sync().assignment) == (old.generation, b"all")
    assert (old.heartbeat(), new.heartbeat()) == (Code.FENCED_INSTANCE_ID, 0)


def test_restarted_static_leader_can_start_a_rebalance(broker):
    old, new = Member(broker, instance="a").settle(), Member(broker, instance="a", version=5)
    reply = new.join()
    assert (reply.leader, reply.members, new.sync().assignment) == (old.id, [], b"all")
    assert new.join().generation_id == old.generation + 1  # it has seen new partitions
    assert new.sync(**{new.id: b"more"}).error_code == 0
    reply = Member(broker, instance="a", version=9).join()
    assert (reply.leader, len(reply.members), reply.skip_assignment) == (reply.member_id, 1, True)


def test_abandoned_first_join_adds_no_member(broker):
    abandoned, member = Member(broker), Member(broker)
    offers = [abandoned.wire.call("JoinGroup", group_id="g", member_id="", **abandoned.fields) for _ in range(2)]
    assert [each.error_code for each in offers] == [Code.MEMBER_ID_REQUIRED] * 2
    assert abandoned.wire.call("LeaveGroup", 1, group_id="g", member_id=offers[0].member_id).error_code == 0
    member.id = offers[1].member_id
    assert [each.member_id for each in member.join().members] == [offers[1].member_id]


def test_old_client_joins_with_its_first_request(broker):
    member = Member(broker)
    reply = member.wire.call("JoinGroup", 3, group_id="g", member_id="", **member.fields)
    assert (reply.error_code, reply.leader) == (0, reply.member_id)


def test_token_without_rights_on_the_topics_of_an_empty_group_cannot_take_it(tmp_path, serve):
    secrets = [create_token_secret(tmp_path / "store", name, read=name) for name in ("t", "public")]
    broker = serve()
    owner, stranger = Member(broker), Member(broker, "public")
    for member, secret, topic in zip((owner, stranger), secrets, ("t", "public"), strict=True):
        broker.store.create_topic(topic)
        assert member.wire.log_in(secret) == 0
    assert owner.wire.commit("g", "t", 0) == 0
    assert stranger.join().error_code == stranger.wire.commit("g", "public", 0) == Code.GROUP_AUTHORIZATION_FAILED
    assert owner.settle().commit(0) == 0


@pytest.mark.sampled(1)
def test_members_continue_after_a_restart_of_the_broker(location, serve):
    old = serve(location)
    old.store.create_topic("t")
    member = Member(old).settle()
    old.broker.stop()
    new = serve(location)
    member.wire = new.wire()
    assert [each.group_state for each in member.wire.call("ListGroups").groups] == ["Stable"]
    assert (member.heartbeat(), member.commit(4), member.sync().assignment) == (0, 0, b"all")
    assert member.wire.call("LeaveGroup", group_id="g", members=[{"member_id": member.id}]).error_code == 0
    assert new.store.context.catalog.groups.state("g").members == []


@pytest.mark.slow
def test_saved_members_last_only_while_their_coordinator_renews_them(serve, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.groups.saved_groups.RENEW_S", 0.05)
    broker = serve()
    catalog, member = broker.store.context.catalog.groups, Member(broker, session_timeout_ms=1000).settle()
    saved_at = catalog.state("g").used_at
    until(lambda: member.heartbeat() == 0 and catalog.state("g").used_at > saved_at)
    broker.broker.stop()
    until(lambda: catalog.state("g").membership is None)
    assert Member(serve()).settle().generation == member.generation + 1


@pytest.mark.slow
def test_member_of_a_replaced_coordinator_cannot_commit(serve):
    old, new = serve(), serve()  # on a directory, each acts as the coordinator
    old.store.create_topic("t")
    stale, current = Member(old, rebalance_timeout_ms=200).settle(), Member(new, rebalance_timeout_ms=200)
    assert (current.join().error_code, current.sync().error_code) == (0, 0)
    assert (current.commit(5), stale.commit(9)) == (0, Code.ILLEGAL_GENERATION)
    assert (stale.wire.committed("g", "t"), stale.heartbeat()) == (5, Code.UNKNOWN_MEMBER_ID)


@pytest.mark.slow
def test_group_keeps_its_members_when_brokers_come_and_go(shared, serve, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.state._NODES_FRESH_S", 0)
    monkeypatch.setattr(
        "jjq.server.kafka.state.Nodes.coordinator", lambda self, _: self.by_id.get(added, self.own_node)
    )
    added, first = None, serve(shared.url)
    first.store.create_topic("t")
    slow = Member(first).settle()
    second = serve(shared.url)
    added = str(second.wire().call("Metadata", topics=[]).controller_id)
    assert slow.heartbeat() == Code.NOT_COORDINATOR

    quick, slow.wire = Member(second), second.wire()
    quick.start_join()
    until(lambda: slow.heartbeat() == Code.REBALANCE_IN_PROGRESS)  # `quick` waits for its partitions
    assert slow.commit(3) == 0
    assert (len(slow.join().members), quick.joined().generation_id) == (2, 2)
    assert slow.sync(**{slow.id: b"1", quick.id: b"2"}).assignment == b"1"

    second.broker.stop()
    quick.wire = first.wire()
    assert (quick.sync().assignment, quick.wire.committed("g", "t"), quick.commit(4)) == (b"2", 3, 0)


@pytest.mark.slow
def test_broker_that_lost_the_database_does_not_remove_the_members_that_it_missed(shared, serve, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.state._NODES_FRESH_S", 0)
    monkeypatch.setattr("jjq.storage.cluster._STALE_S", 2.0)
    broker = serve(shared.url)
    broker.store.create_topic("t")
    member = Member(broker, session_timeout_ms=2000).settle()
    with psycopg.connect(shared.database.url) as blocking:
        blocking.execute(f"LOCK TABLE {shared.schema}.heartbeats")
        time.sleep(2.5)  # the session ends here, although the member could have moved to another coordinator
    assert (member.heartbeat(), member.commit(3)) == (0, 0)


@pytest.mark.slow
def test_only_the_later_of_two_brokers_with_one_address_coordinates(shared, serve, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.state._NODES_FRESH_S", 0)
    older = serve(shared.url, advertise_kafka_port=9092)
    member = Member(older).settle()
    later = serve(shared.url, advertise_kafka_port=9092)
    member.send("Heartbeat")
    assert member.wire.is_closed()
    member.wire = later.wire()
    assert member.heartbeat() == 0
    later.broker.stop()
    member.wire = older.wire()
    assert member.heartbeat() == 0


@pytest.mark.slow
def test_broker_on_loopback_gets_no_partitions_or_groups_beside_one_with_a_name(shared, serve, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.state._NODES_FRESH_S", 0)
    local, named = serve(shared.url), serve(shared.url, advertise_host="a.invalid")
    local.store.create_topic("t", partitions=16)
    for wire in (named.wire(), local.wire()):
        reply = wire.call("Metadata", topics=[{"name": "t"}])
        assert [(each.host, each.node_id) for each in reply.brokers] == [("a.invalid", reply.controller_id)]
        assert {each.leader_id for each in reply.topics[0].partitions} == {reply.controller_id}
        assert {wire.call("FindCoordinator", key=f"g{n}").host for n in range(16)} == {"a.invalid"}
    named.broker.stop()
    assert Member(local).settle().heartbeat() == 0


def test_only_one_of_two_brokers_with_one_address_coordinates_on_a_directory(serve, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.state._NODES_FRESH_S", 0)
    first, second = serve(advertise_kafka_port=9092), serve(advertise_kafka_port=9092)
    member = Member(first).settle()
    member.wire = second.wire()
    member.send("Heartbeat")
    assert member.wire.is_closed()
    first.broker.stop()
    member.wire = second.wire()
    assert member.heartbeat() == 0


@pytest.mark.sampled(1)
def test_lag_is_in_the_statistics_and_metrics(location, serve, capsys):
    broker = serve(location, http=True, http_port=0)
    topic = broker.store.create_topic("t")
    topic.push_many([b"a"] * 3)
    topic.empty()
    topic.push_many([b"a"] * 5)
    wire = broker.wire()
    assert wire.commit('a "group"', "t", 1) == 0
    (group,) = broker.store.stats()["groups"]
    assert group == {"name": 'a "group"', "topic": "t", "records": 5, "lost": 2, "positions": {"0": 1}, "members": 0}
    assert main(["stats", "--store", str(location)]) == 0
    assert ["a", '"group"', "t", "5", "2"] in [line.split() for line in capsys.readouterr().out.splitlines()]
    text = httpx.get(f"{broker.http}/metrics", trust_env=False).text
    assert r'jjq_group_lag_records{group="a \"group\"",topic="t"} 5.0' in text
    assert 'jjq_kafka_requests_total{code="none",operation="OffsetCommit"} 1.0' in text
    asked = [{"name": "t", "partitions": [{"partition_index": 0}]}]
    assert wire.call("OffsetDelete", group_id='a "group"', topics=asked).topics[0].partitions[0].error_code == 0
    assert broker.store.stats()["groups"] == []
