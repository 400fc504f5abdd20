"""Groups with `group.protocol=consumer`, one request at a time."""

import httpx
import pytest

from jjq.cli import main
from jjq.errors import GroupBusy
from jjq.server.kafka.codes import Code
from tests.support.brokers import create_token_secret
from tests.support.costs import counting
from tests.support.kafka import consume, until
from tests.support.kafka_classic_groups import Member as ClassicMember
from tests.support.kafka_consumer_groups import INVALID_JOINS, Member, revoking


@pytest.mark.slow
def test_librdkafka_reads_and_commits(broker):
    broker.store.create_topic("t").push(b"a")
    consumer = broker.consumer("g", {"group.protocol": "consumer"})
    consumer.subscribe(["t"])
    assert consume(consumer, 1)[0].value() == b"a"
    consumer.commit(asynchronous=False)
    assert broker.wire().committed("g", "t") == 1


def test_partition_moves_only_after_a_current_heartbeat_releases_it(broker):
    first, second = revoking(broker)
    both = [first.assigned[0] | {"partitions": [0, 1]}]
    for fields in (
        {"topic_partitions": None},
        {"topic_partitions": both},
        {"member_epoch": 1},
        {"member_epoch": 0, "topic_partitions": []},
    ):
        assert (first.beat(**fields), second.beat()) == ([0], [])
    assert (first.describe().group_state, first.commit(1), first.commit(1, epoch=1)) == ("Reconciling", 0, 0)
    assert (first.beat(), second.beat(), first.describe().group_state) == ([0], [1], "Stable")
    assert (first.commit(0, epoch=1), second.commit(1)) == (0, 0)
    assert first.commit(1, epoch=1) == second.commit(1, epoch=2) == first.commit(epoch=99) == Code.STALE_MEMBER_EPOCH
    assert first.wire.commit("g", "t", 5) == Code.UNKNOWN_MEMBER_ID


@pytest.mark.sampled(1)
def test_lost_reply_is_repeated_by_the_next_coordinator(location, serve):
    first, second = revoking(old := serve(location))
    first.beat()
    lost = second.send()
    old.broker.stop()
    first.wire = second.wire = serve(location).wire()
    assert (first.commit(), second.beat(), second.epoch) == (0, [1], lost.member_epoch)
    assert second.beat(member_epoch=99) == Code.FENCED_MEMBER_EPOCH


def test_coordinator_that_cannot_save_grants_and_commits_nothing(serve):
    first, second = revoking(old := serve())
    new = serve()  # on a directory, each acts as the coordinator
    first.beat()
    first.wire = new.wire()
    assert first.send(member_epoch=-1).error_code == 0
    assert (second.beat(), second.beat()) == (Code.NOT_COORDINATOR, [0, 1])
    second.wire = new.wire()
    assert (second.commit(epoch=2), old.wire().committed("g", "t")) == (Code.NOT_COORDINATOR, -1)
    assert second.commit() == 0


def test_idle_heartbeats_save_nothing_whatever_the_order_of_topics(broker):
    broker.store.create_topic("t")
    member, catalog = Member(broker, topics=["t", "u"]), broker.store.context.catalog.groups
    member.beat()
    revision = catalog.state("g").revision
    assert member.beat(subscribed_topic_names=["u", "t", "u"]) == [0]
    reply = member.send(subscribed_topic_names=None, topic_partitions=None, rebalance_timeout_ms=-1)
    assert (reply.member_epoch, reply.assignment, catalog.state("g").revision) == (1, None, revision)


@pytest.mark.slow
def test_idle_heartbeats_make_no_query_of_their_own(shared, serve, monkeypatch):
    for name in ("state._NODES_FRESH_S", "groups.subscriptions._FRESH_S", "groups.saved_groups.RENEW_S"):
        monkeypatch.setattr(f"jjq.server.kafka.{name}", 3600)
    broker = serve(shared.url)
    broker.store.create_topic("t")
    members = [Member(broker, f"g{number}", subscribed_topic_regex=".*") for number in range(5)]
    for _ in range(2):
        with counting() as costs:
            assert [member.beat() for member in members] == [[0]] * 5
    assert costs.round_trips == 0


@pytest.mark.slow
def test_member_that_keeps_a_revoked_partition_is_removed(broker):
    first, second = revoking(broker, rebalance_timeout_ms=100)
    until(lambda: first.beat(topic_partitions=None) == Code.UNKNOWN_MEMBER_ID)
    assert (second.beat(), first.commit()) == ([0, 1], Code.UNKNOWN_MEMBER_ID)


@pytest.mark.slow
def test_silent_members_are_removed(serve):
    _, second = revoking(broker := serve(group_session_timeout_s=3))
    until(lambda: second.beat() == [0, 1])
    until(lambda: broker.store.group("g").state == "empty")


def test_static_member_gets_its_partitions_back_until_it_is_removed(serve):
    old, other = revoking(broker := serve(max_subscriptions=2), instance_id="a")
    new = Member(broker, instance_id="a")
    assert (new.beat(), Member(broker).beat()) == (Code.UNRELEASED_INSTANCE_ID, Code.GROUP_MAX_SIZE_REACHED)
    assert (old.send(member_epoch=-2).member_epoch, other.beat()) == (-2, [1])
    assert (new.beat(), old.beat()) == ([0], Code.FENCED_INSTANCE_ID)
    reply = other.wire.call("LeaveGroup", group_id="g", members=[{"member_id": "", "group_instance_id": "a"}])
    assert (reply.members[0].error_code, other.beat()) == (0, [0, 1])


def test_members_get_only_the_topics_that_their_token_may_read(serve, tmp_path, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.groups.subscriptions._FRESH_S", 0)
    secrets = [create_token_secret(tmp_path / "store", name, read=f"{name}*") for name in "tu"]
    broker = serve()
    member, stranger = Member(broker, topics=[], subscribed_topic_regex=r"\w\d"), Member(broker, topics=["u1"])
    assert [member.wire.log_in(secrets[0]), stranger.wire.log_in(secrets[1]), member.beat()] == [0, 0, []]
    for name in ("t1", "t12", "u1"):
        broker.store.create_topic(name)
    assert (member.beat(), member.beat(subscribed_topic_names=["u1"])) == ([0], Code.TOPIC_AUTHORIZATION_FAILED)
    assert broker.store.group("g").members[0].partitions == {"t1": [0]}
    assert stranger.beat() == stranger.describe().error_code == Code.GROUP_AUTHORIZATION_FAILED


def test_patterns_do_not_backtrack_and_have_a_time_limit(broker, monkeypatch):
    broker.store.create_topic("a" * 200)
    assert Member(broker, subscribed_topic_regex="(a+)+b").beat() == []
    monkeypatch.setattr("jjq.server.kafka.groups.subscriptions._MATCH_S", -1)
    assert Member(broker, subscribed_topic_regex="(a+)+c").beat() == Code.INVALID_REGULAR_EXPRESSION


def test_invalid_join_creates_no_group(broker):
    member = Member(broker)
    assert [(fields, member.beat(**fields)) for fields, _ in INVALID_JOINS] == INVALID_JOINS
    assert broker.store.groups() == []
    assert member.send(0, member_id="").member_id == broker.store.group("g").members[0].id


def test_member_of_the_other_protocol_waits_until_the_group_is_empty(each_broker, caplog):
    each_broker.store.create_topic("t")
    classic, member = ClassicMember(each_broker).settle(), Member(each_broker)
    assert (classic.commit(7), member.beat()) == (0, Code.COORDINATOR_LOAD_IN_PROGRESS)
    assert "group.protocol=classic" in caplog.text
    classic.wire.call("LeaveGroup", group_id="g", members=[{"member_id": classic.id}])
    assert (member.beat(), member.wire.committed("g", "t"), member.commit()) == ([0], 7, 0)
    assert ClassicMember(each_broker).join().error_code == Code.COORDINATOR_LOAD_IN_PROGRESS
    assert ClassicMember(each_broker, protocol_type="connect").join().error_code == Code.INCONSISTENT_GROUP_PROTOCOL
    assert classic.commit(8) == classic.heartbeat() == Code.UNKNOWN_MEMBER_ID
    member.send(member_epoch=-1)
    assert ClassicMember(each_broker).settle().wire.committed("g", "t") == 1
    assert each_broker.store.group("g").protocol == "classic"


def test_empty_group_has_the_type_of_its_last_members(each_broker):
    each_broker.store.create_topic("t")
    member = Member(each_broker)

    def listed():
        return [(group.group_type, group.group_state) for group in member.wire.call("ListGroups").groups]

    assert (member.beat(), member.send(member_epoch=-1).error_code, member.wire.commit("g", "t", 0)) == ([0], 0, 0)
    assert (listed(), member.describe().group_state) == ([("consumer", "Empty")], "Empty")
    assert each_broker.store.group("g").state == "empty"
    classic = ClassicMember(each_broker).settle()
    assert member.describe().error_code == Code.GROUP_ID_NOT_FOUND
    classic.wire.call("LeaveGroup", group_id="g", members=[{"member_id": classic.id}])
    assert (listed(), member.describe().error_code) == ([("classic", "Empty")], Code.GROUP_ID_NOT_FOUND)


def test_every_interface_shows_the_group(serve, tmp_path, capsys):
    first, _ = revoking(broker := serve(http=True, http_port=0))
    broker.store.topic("t").push(b"a")
    shown = httpx.get(f"{broker.http}/api/groups/g", trust_env=False).json()
    assert (shown["protocol"], shown["state"]) == ("consumer", "rebalancing")
    assert [partition["member"] for partition in shown["partitions"]] == [first.id] * 2
    assert 'jjq_group_lag_records{group="g",topic="t"} 1.0' in httpx.get(f"{broker.http}/metrics", trust_env=False).text
    assert main(["group", "list", "--store", str(tmp_path / "store")]) == 0
    assert "consumer" in capsys.readouterr().out.split()
    assert [len(first.wire.call("ListGroups", types_filter=[kind]).groups) for kind in ("Consumer", "classic")] == [
        1,
        0,
    ]
    assert first.wire.call("DeleteGroups", groups_names=["g"]).results[0].error_code == Code.NON_EMPTY_GROUP
    with pytest.raises(GroupBusy):
        broker.store.reset_group("g", "earliest")
