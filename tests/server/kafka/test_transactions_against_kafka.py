"""Each series of transactional requests runs on jjq and on Apache Kafka, and must get the same replies."""

import pytest

from jjq.server.kafka.codes import Code
from tests.support.kafka import consume, until
from tests.support.kafka_classic_groups import Member
from tests.support.kafka_transactions import Transactor, latest_offset, listed, producers_of, settled, stable_offset
from tests.support.real_kafka import kafka_address, on_both  # noqa: F401 - fixtures

pytestmark = pytest.mark.exhaustive


@pytest.fixture
def compare(on_both):  # noqa: F811
    """Compare the named replies that `scenario(clients, producer, topic)` yields, and return them."""

    def run(scenario):
        def replies(clients, topic):
            wire = clients.wire()
            for key_type in (0, 1):  # Kafka then starts its coordinators
                until(lambda kind=key_type: not wire.call("FindCoordinator", key=topic, key_type=kind).error_code)
            return dict(scenario(clients, Transactor.started(wire, topic), topic))

        return on_both(replies)

    return run


def every_request(label, job, topic):
    yield f"{label}: add", settled(job.add, topic)
    yield f"{label}: add, version 1", settled(job.add, topic, version=1)
    yield f"{label}: produce", job.produce(topic, [b"x"])
    yield f"{label}: add group", settled(job.add_group, topic)
    yield f"{label}: offset", settled(job.send_offset, topic, topic, 1)
    yield f"{label}: commit", settled(job.commit)
    yield f"{label}: commit, version 1", settled(job.commit, 1)
    yield f"{label}: abort", settled(job.abort)


def test_commit_and_abort(compare):
    def scenario(clients, job, topic):
        yield "first epoch", job.epoch
        yield "end before the start", (job.commit(), job.abort())
        yield "produce before the start", job.produce(topic, [b"x"])
        yield "offset before the start", settled(job.send_offset, topic, topic, 1)
        yield "missing partitions", (job.add_all(topic, [0, 9]), job.add("absent"))
        yield "offsets", (job.write(topic, [b"a", b"b"]), job.write(topic, [b"c"]))
        yield "partition not added", job.produce(topic, [b"x"], 1)
        yield "resent", job.produce(topic, [b"c"], sequence=2)
        yield "gap", job.produce(topic, [b"x"], sequence=9)
        yield "stable end", latest_offset(job.wire, topic, isolation=1)
        yield "commit", [settled(end) for end in (job.commit, job.but(wire=clients.wire()).commit, job.abort)]
        yield "produce after the end", job.produce(topic, [b"x"])
        job.write(topic, [b"aborted"])
        yield "abort", [settled(end) for end in (job.abort, job.abort, job.commit)]
        job.write(topic, [b"d"])
        settled(job.commit)
        (consumer := clients.consumer(f"{topic}-reader")).subscribe([topic])
        yield "values", [message.value() for message in consume(consumer, 4)]

    assert compare(scenario)["values"] == [b"a", b"b", b"c", b"d"]


def test_abort_does_not_excuse_the_sequence_numbers_of_a_refused_batch(compare):
    def scenario(_, job, topic):
        job.write(topic, [b"a"])
        yield "refused", job.produce(topic, [b"x"], 1)
        assert settled(job.abort) == settled(job.add, topic, 1) == 0
        yield "skipped", job.produce(topic, [b"b"], 1, sequence=1)
        assert settled(job.abort) == settled(job.init) == settled(job.add, topic, 1) == 0
        yield "next epoch", (job.produce(topic, [b"b"], 1)[0], settled(job.commit))

    assert compare(scenario)["skipped"] == (Code.OUT_OF_ORDER_SEQUENCE_NUMBER, -1)


def test_fencing(compare):
    def scenario(_, job, topic):
        job.write(topic, [b"a"])
        new = Transactor.started(job.wire, topic)
        yield "successor", (new.id == job.id, new.epoch > job.epoch)
        yield from every_request("fenced", job, topic)
        yield "fenced: init", (settled(job.init), settled(job.init, version=3))
        yield from every_request("wrong producer", new.but(id=new.id + 1), topic)
        yield from every_request("unknown ID", new.but(name="unknown"), topic)
        epoch, resent = new.epoch, new.but()
        yield "next epoch", (settled(new.init), new.epoch - epoch, settled(resent.init), resent.epoch - epoch)
        yield "invalid init", [new.init(0), new.init(1 << 30), new.but(name="").init(), new.but(epoch=-1).init()]

    assert compare(scenario)["fenced: commit"] == Code.PRODUCER_FENCED


def test_timeout(compare):
    def scenario(_, job, topic):
        assert settled(job.init, 2000) == 0
        job.write(topic, [b"a"])
        until(lambda: job.describe().transaction_state == "CompleteAbort")
        yield "epoch", job.describe().producer_epoch - job.epoch
        yield from every_request("timed out", job, topic)
        yield "init", settled(job.init)

    assert compare(scenario)["epoch"] == 1


def test_offsets(compare):
    def scenario(clients, job, topic):
        def after(end):
            assert settled(end) == settled(end) == 0  # the second waits for Kafka's markers
            return stable_offset(job.wire, "g", topic)

        yield (
            "held",
            (job.hold_offset("g", topic, 5), stable_offset(job.wire, "g", topic), job.wire.committed("g", topic)),
        )
        yield "missing topic", job.hold_offset("g", "absent", 1)
        yield "committed", after(job.commit)
        yield "aborted", (job.hold_offset("g", topic, 6), after(job.abort))
        yield "reset", (job.hold_offset("g", topic, 7), job.wire.commit("g", topic, 2), after(job.commit))
        member = Member(clients, topic).settle()
        for name, member_id, generation in (("stale", member.id, 9), ("stranger", "x", 1), ("member", member.id, 1)):
            yield name, job.hold_offset("g", topic, 8, member_id=member_id, generation_id=generation)
        yield "no member", (job.hold_offset("g", topic, 9), after(job.commit))

    assert compare(scenario)["reset"] == (0, 0, (0, 2))


def test_descriptions(compare):
    def scenario(_, job, topic):
        def described():
            found = job.describe()
            topics = [(entry.topic, entry.partitions) for entry in found.topics]
            times = found.transaction_timeout_ms, found.transaction_start_time_ms > 0
            return found.transaction_state, times, topics, listed(job.wire, producer_id_filters=[job.id])

        yield "empty", described()
        job.write(topic, [b"a", b"b"])
        yield "open", described()
        (found,) = producers_of(job.wire, topic).active_producers
        yield (
            "producer",
            (found.producer_epoch, found.last_sequence, found.coordinator_epoch, found.current_txn_start_offset),
        )
        yield "missing", [producers_of(job.wire, *key).error_code for key in ((topic, 9), ("absent", 0))]
        yield "unknown", job.but(name="unknown").describe().error_code
        yield "filters", job.wire.call("ListTransactions", state_filters=["Odd", "Ongoing"]).unknown_state_filters
        assert settled(job.commit) == settled(job.commit) == 0
        yield "committed", described()

    assert compare(scenario)["unknown"] == Code.TRANSACTIONAL_ID_NOT_FOUND
