"""A partition's next owner finds a changelog that agrees with its position."""

import struct
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import TopicPartition

from jjq.engine.transactions.pending_transactions import PendingTransactions
from jjq.server.kafka.codes import Code
from jjq.server.kafka.groups import commits, handover
from tests.support import kafka_consumer_groups
from tests.support.kafka import WAIT_S, consume, until
from tests.support.kafka_classic_groups import Member
from tests.support.kafka_transactions import Transactor, latest_offset, stable_offset


@pytest.fixture
def checks(monkeypatch):
    """Grows whenever the broker looks for held offsets."""
    calls, find = [], PendingTransactions.unstable_offsets
    monkeypatch.setattr(PendingTransactions, "unstable_offsets", lambda *given: calls.append(1) or find(*given))
    return calls


def take(member, partition=0):
    assert member.join().error_code == 0
    return member.sync(**{member.id: struct.pack(">hihciii", 0, 1, 1, b"t", 1, partition, -1)}).error_code


def begin(broker):
    broker.store.create_topic("t", partitions=2)
    job = Transactor.started(broker.wire())
    job.write(broker.store.create_topic("g-changelog").name, [b"1"])
    return job


def hold(job, member):
    return job.hold_offset("g", "t", 1, member_id=member.id, generation_id=member.generation, **member.instance)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_state_includes_a_commit_after_its_member_has_left(each_broker, checks, protocol):
    each_broker.store.create_topic("t").push(b"input")
    each_broker.store.create_topic("state")
    first, second = (each_broker.consumer("g", {"group.protocol": protocol}) for _ in range(2))
    restorer, ends = each_broker.consumer("restore", {"isolation.level": "read_uncommitted"}), []
    producer = each_broker.producer({"transactional.id": "job"})
    producer.init_transactions(WAIT_S)
    first.subscribe(["t"])
    consume(first, 1)
    producer.begin_transaction()
    producer.produce("state", b"1")
    producer.flush(WAIT_S)
    producer.send_offsets_to_transaction([TopicPartition("t", 0, 1)], first.consumer_group_metadata(), WAIT_S)
    first.close()
    checks.clear()

    def restore(_, partitions):
        ends.extend(restorer.get_watermark_offsets(TopicPartition("state", 0), WAIT_S)[1] for _ in partitions)

    second.subscribe(["t"], on_assign=restore)
    until(lambda: second.poll(0.01) or len(checks) > 1)
    producer.commit_transaction(WAIT_S)
    until(lambda: second.poll(0.01) or ends)
    assert (ends, second.committed([TopicPartition("t", 0)], WAIT_S)[0].offset) == ([1], 1)


@pytest.mark.slow
def test_next_owner_waits_while_other_clients_get_the_end(broker, checks):
    job, first, wire = begin(broker), Member(broker, instance="a"), broker.wire()
    assert take(first) == hold(job, first) == 0
    with ThreadPoolExecutor() as pool:
        taking = pool.submit(take, Member(broker, instance="a"))
        until(lambda: taking.done() or len(checks) > 2)
        wire.client_id = "g-admin"
        assert (latest_offset(wire, "g-changelog"), taking.done()) == ((0, 0), False)
        assert job.commit() == taking.result() == 0


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_only_a_change_of_owner_aborts_a_stalled_transaction(each_broker, monkeypatch):
    monkeypatch.setattr(handover, "WAIT_S", 0)
    job, first, second = begin(each_broker), Member(each_broker), Member(each_broker)
    assert take(first) == hold(job, first) == take(first) == 0
    assert first.wire.call("LeaveGroup", 1, group_id="g", member_id=first.id).error_code == 0
    assert (take(second, 1), job.describe().transaction_state) == (0, "Ongoing")
    assert (take(second), job.commit()) == (0, Code.PRODUCER_FENCED)
    assert (stable_offset(job.wire, "g", "t"), each_broker.values("g-changelog")) == ((0, -1), [])


def test_offsets_fail_if_a_static_member_is_replaced_while_they_are_saved(broker, monkeypatch):
    job, first, commit = begin(broker), Member(broker, instance="a"), commits.commit
    monkeypatch.setattr(commits, "commit", lambda *given: take(Member(broker, instance="a")) or commit(*given))
    assert (take(first), hold(job, first)) == (0, Code.ILLEGAL_GENERATION)


def test_consumer_protocol_withholds_only_the_partition_with_a_held_offset(broker):
    job, member = begin(broker), kafka_consumer_groups.Member(broker)
    assert job.hold_offset("g", "t", 1) == 0
    assert (member.beat(), member.beat(), job.commit(), member.beat()) == ([1], [1], 0, [0, 1])


def test_consumer_protocol_aborts_a_stalled_transaction_only_for_a_new_owner(broker, monkeypatch):
    monkeypatch.setattr(handover, "WAIT_S", 0)
    job, member = begin(broker), kafka_consumer_groups.Member(broker)
    assert job.hold_offset("g", "t", 1) == 0
    assert (member.beat(), member.beat(), member.beat(), job.commit()) == ([1], [1], [0, 1], Code.PRODUCER_FENCED)
    job = Transactor.started(broker.wire())
    assert (job.hold_offset("g", "t", 1), member.beat(), member.beat(), job.commit()) == (0, [0, 1], [0, 1], 0)


@pytest.mark.slow
@pytest.mark.parametrize(("partition", "result"), [(0, 0), (1, Code.PRODUCER_FENCED)], ids=["same owner", "new owner"])
def test_a_restarted_broker_knows_who_owns_a_partition(serve, monkeypatch, partition, result):
    monkeypatch.setattr(handover, "WAIT_S", 0)
    broker = serve()
    job = begin(broker)
    member = Member(broker)
    assert take(member, partition) == 0
    assert hold(job, member) == 0
    broker.broker.stop()
    restarted = serve()
    member.wire = restarted.wire()
    job.wire = restarted.wire()
    assert take(member) == 0
    assert job.commit() == result
