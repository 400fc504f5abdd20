"""Groups during a deployment: members with different tokens, slow replies, large subscriptions and a stopping broker."""

import struct
import time

import pytest

from jjq.server.kafka.codes import Code
from jjq.server.workers import Workers
from tests.support.brokers import create_token_secret
from tests.support.kafka import until
from tests.support.kafka_classic_groups import Member as ClassicMember
from tests.support.kafka_consumer_groups import Member, revoking

DENIED, WAIT = Code.GROUP_AUTHORIZATION_FAILED, Code.COORDINATOR_LOAD_IN_PROGRESS
NO_PARTITIONS = b"\0\0" + b"\0\0\0\0" + b"\xff\xff\xff\xff"  # version 0, no topics, no user data


@pytest.fixture
def secured(serve, tmp_path):
    """A broker with the topics t, u and v. Each token is named after the topics that it may read."""
    patterns = {"t": "t", "tu": "[tu]", "tv": "[tv]", "v": "v", "tuv": "[tuv]"}
    secrets = {name: create_token_secret(tmp_path / "store", name, read=read) for name, read in patterns.items()}
    broker = serve()
    for name in "tuv":
        broker.store.create_topic(name, partitions=2)

    def log_in(member, token):
        assert member.wire.log_in(secrets[token]) == 0
        return member

    broker.log_in = log_in
    return broker


def rebalance(known, new):
    """Return the replies to the joins of a known member and a new one."""
    new.start_join()
    until(lambda: known.heartbeat() == Code.REBALANCE_IN_PROGRESS)
    return known.join(), new.joined()


def test_member_continues_beside_one_with_a_wider_token(secured):
    narrow, wide = secured.log_in(Member(secured), "t"), secured.log_in(Member(secured, topics=["t", "u"]), "tu")
    assert (narrow.beat(), wide.beat(), wide.commit(topic="u")) == ([0, 1], [0, 1], 0)
    assert (narrow.beat(), narrow.commit(), narrow.wire.committed("g", "t")) == ([0, 1], 0, 1)
    assert [topic.name for topic in narrow.wire.call("OffsetFetch", 7, group_id="g", topics=None).topics] == ["t"]
    assert narrow.commit(topic="u") == Code.TOPIC_AUTHORIZATION_FAILED
    assert (narrow.describe().error_code, narrow.wire.call("ListGroups").groups) == (DENIED, [])
    assert narrow.send(member_epoch=-1).error_code == 0
    assert secured.log_in(Member(secured), "t").send().error_code == 0  # a restart or a rollback
    assert secured.log_in(Member(secured, topics=["v"]), "v").beat() == DENIED


def test_token_cannot_act_for_a_member_whose_topics_it_may_not_read(secured):
    wide = secured.log_in(Member(secured, topics=["t", "u"], instance_id="a"), "tu")
    assert wide.beat() == [0, 0, 1, 1]
    narrow = secured.log_in(Member(secured), "t")
    narrow.id = wide.id
    assert narrow.beat() == narrow.beat(member_epoch=-1) == narrow.commit(epoch=wide.epoch) == DENIED
    for member in ({"member_id": wide.id}, {"member_id": "", "group_instance_id": "a"}):
        assert narrow.wire.call("LeaveGroup", group_id="g", members=[member]).error_code == DENIED
    assert wide.beat() == [0, 0, 1, 1]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("topics", ["t u", "u"])
def test_classic_leader_is_a_member_that_may_read_all_topics(secured, topics):
    narrow = secured.log_in(ClassicMember(secured), "t").settle()
    wide = secured.log_in(ClassicMember(secured, topics), "tu")
    followed, led = rebalance(narrow, wide)
    assert (followed.error_code, followed.members, led.leader, len(led.members)) == (0, [], wide.id, 2)
    assert wide.sync(**{narrow.id: b"1", wide.id: b"2"}).assignment == b"2"
    assert (narrow.sync().assignment, narrow.heartbeat(), narrow.commit(1)) == (b"1", 0, 0)
    assert narrow.wire.call("DescribeGroups", groups=["g"]).groups[0].error_code == DENIED


def test_classic_leader_is_not_told_of_members_whose_topics_it_may_not_read(secured, caplog):
    old = secured.log_in(ClassicMember(secured, "t u"), "tu").settle()
    new = secured.log_in(ClassicMember(secured, "t v"), "tv")
    led, _ = rebalance(old, new)
    assert [member.member_id for member in led.members] == [old.id]
    assert old.sync(**{old.id: b"all"}).assignment == b"all"
    assert new.sync().assignment == NO_PARTITIONS
    assert "'g'" in caplog.text


def test_classic_leader_gives_way_to_a_member_that_may_read_more_but_not_all(secured):
    narrow, wider, other = (secured.log_in(ClassicMember(secured, " ".join(name)), name) for name in ("t", "tu", "tv"))
    describer = secured.log_in(ClassicMember(secured), "tuv").wire
    narrow.settle()
    for count, member in enumerate((wider, other), 2):
        member.start_join()
        until(lambda count=count: len(describer.call("DescribeGroups", groups=["g"]).groups[0].members) == count)
    assert narrow.join().leader == wider.id
    assert [member.member_id for member in wider.joined().members] == [narrow.id, wider.id]


def test_cooperative_member_hidden_from_the_leader_gives_up_its_partitions_before_others_get_them(secured):
    leader, hidden = (
        secured.log_in(ClassicMember(secured, " ".join(name), ["cooperative-sticky"]), name) for name in ("tu", "tv")
    )
    (protocol,) = hidden.fields["protocols"]
    version_1 = b"\0\1" + protocol["metadata"][2:]
    protocol["metadata"] = version_1 + struct.pack(">ih1sii", 1, 1, b"t", 1, 0)  # it owns partition 0 of t
    rebalance(leader.settle(), hidden)
    leader.send("SyncGroup", assignments=[{"member_id": leader.id, "assignment": b"all"}])
    assert (hidden.sync().assignment, hidden.commit(1)) == (NO_PARTITIONS, 0)
    protocol["metadata"] = version_1 + bytes(4)
    hidden.start_join()
    assert leader.wire.receive().error_code == Code.REBALANCE_IN_PROGRESS
    assert leader.join().error_code == hidden.joined().error_code == 0
    assert (leader.sync(**{leader.id: b"all"}).assignment, hidden.sync().assignment) == (b"all", NO_PARTITIONS)


def test_heartbeat_interval_stays_at_five_seconds_during_a_rebalance(broker):
    """librdkafka abandons a heartbeat after this interval."""
    members = revoking(broker)
    assert [member.send(topic_partitions=None).heartbeat_interval_ms for member in members] == [5000, 5000]


def test_static_member_that_changes_protocol_does_not_wait_for_its_own_session(each_broker):
    each_broker.store.create_topic("t")
    ClassicMember(each_broker, instance="a").settle()
    new = Member(each_broker, instance_id="a")
    assert new.beat() == [0]
    back = ClassicMember(each_broker, instance="a")
    assert back.join().error_code == WAIT  # the member with that instance ID is still running
    new.send(member_epoch=-2)
    assert back.settle().heartbeat() == 0


def test_partitions_of_a_static_member_that_waits_for_the_classic_protocol_go_to_the_others(broker):
    staying, restarted = Member(broker), Member(broker, instance_id="a")
    broker.store.create_topic("t", partitions=2)
    assert (restarted.beat(), staying.beat(), restarted.beat()) == ([0, 1], [], [0])
    restarted.send(member_epoch=-2)
    assert (staying.beat(), ClassicMember(broker, instance="a").join().error_code) == ([1], WAIT)
    assert staying.beat() == [0, 1]


def test_static_member_that_waits_for_the_consumer_protocol_removes_its_predecessor_once(broker):
    staying, old = ClassicMember(broker).settle(), ClassicMember(broker, instance="a")
    rebalance(staying, old)
    new = Member(broker, instance_id="a")
    assert (new.beat(), old.heartbeat()) == (WAIT, Code.UNKNOWN_MEMBER_ID)
    assert [member.member_id for member in staying.join().members] == [staying.id]
    rebalance(staying, still_running := ClassicMember(broker, instance="a"))
    assert (new.beat(), still_running.heartbeat(), staying.heartbeat()) == (WAIT, 0, 0)


def test_consumer_cannot_join_a_group_of_connect_workers(broker):
    ClassicMember(broker, protocol_type="connect").settle()
    assert Member(broker).beat() == Code.GROUP_ID_NOT_FOUND


def test_subscription_above_one_mebibyte_is_refused_and_not_saved(broker):
    names = [f"{number:0249}" for number in range(4200)]
    member = Member(broker, topics=names)
    assert member.beat() == ClassicMember(broker, " ".join(names)).join().error_code == Code.INVALID_REQUEST
    assert broker.store.groups() == []
    assert member.beat(subscribed_topic_names=names[:4100]) == []
    assert member.beat(subscribed_topic_names=None, subscribed_topic_regex="a" * 30_000) == Code.INVALID_REQUEST


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_member_whose_session_ends_during_shutdown_is_kept_without_an_error(serve, monkeypatch, protocol):
    """The fixture checks the log."""
    broker, shutdown = serve(group_session_timeout_s=1), Workers.shutdown

    def slow_shutdown(workers, *arguments, **options):
        shutdown(workers, *arguments, **options)
        monkeypatch.setattr(Workers, "shutdown", shutdown)
        time.sleep(1.5)

    monkeypatch.setattr(Workers, "shutdown", slow_shutdown)
    ClassicMember(broker, session_timeout_ms=1000).settle() if protocol == "classic" else Member(broker).beat()
    broker.broker.stop()
    assert len(broker.store.group("g").members) == 1
