"""Pausing, emptying and deleting channels, and recovering from crashed consumers."""

# ruff: noqa: F811 - fixtures are imported by their names

import errno
import itertools
import os
import time

import pytest

import jjq
from jjq.system import files
from tests.support.channels import SECOND, Clock, Consumer, clock, consumer, die, not_before, store, topic, values  # noqa: F401
from tests.support.messages import mentioning, mentions

# --- pausing, emptying, deleting -------------------------------------------------------------------------------------


def test_paused_channel_delivers_nothing_and_settles_in_flight_deliveries(
    consumer: Consumer, store: jjq.Store, topic: jjq.Topic, clock: Clock
) -> None:
    work = consumer()
    mine = work.receive(2)
    work.pause()
    assert work.paused
    assert work.receive(10) == []
    topic.push(b"e")
    work.ack_many(mine)
    with jjq.open(store.path) as again:
        other = again.channel("letters", "work", clock=clock)
        assert other.paused
        assert other.receive(10) == []
        other.unpause()
        assert values(other.receive(10)) == [b"c", b"d", b"e"]
    assert not work.paused


def test_pausing_a_topic_pauses_all_its_channels(store: jjq.Store, topic: jjq.Topic) -> None:
    a, b = (store.channel("letters", name, create=True) for name in "ab")
    topic.pause()
    assert topic.paused
    assert a.receive(10) == b.receive(10) == []
    topic.push(b"e")
    with jjq.open(store.path) as again:
        assert again.topic("letters").paused
        again.topic("letters").unpause()
    assert len(a.receive(10)) == len(b.receive(10)) == 5
    assert not topic.paused


def test_deliveries_time_out_in_a_paused_channel(consumer: Consumer, clock: Clock) -> None:
    slow = consumer(ack_timeout=10)
    slow.receive(4)
    slow.pause()
    clock.advance(10)
    assert slow.receive(10) == []
    assert slow.counts().in_flight == 0
    slow.unpause()
    assert [each.attempts for each in slow.receive(10)] == [2, 2, 2, 2]


def test_emptying_a_channel_skips_its_backlog(consumer: Consumer, topic: jjq.Topic, store: jjq.Store) -> None:
    topic.push(b"later", delay=1000)
    work = consumer()
    mine = work.receive(1)
    work.receive(1)[0].requeue(delay=5)
    work.receive(3)
    work.empty()
    assert (work.counts().depth, work.counts().in_flight, work.counts().deferred) == (0, 0, 0)
    topic.push(b"new")
    assert values(consumer().receive(10)) == [b"new"]
    with pytest.raises(jjq.DeliveryExpired, match="emptied"):
        mine[0].ack()
    assert len(store.channel("letters", "other", create=True).receive(10)) == 5


def test_emptying_the_topic_empties_its_channels(consumer: Consumer, topic: jjq.Topic) -> None:
    work = consumer()
    mine = work.receive(2)
    topic.empty()
    topic.push(b"new")
    assert values(work.receive(10)) == [b"new"]
    assert work.counts().lost == 0
    with pytest.raises(jjq.DeliveryExpired):
        work.ack_many(mine)


def test_a_deleted_channel_is_gone_for_every_handle(consumer: Consumer, store: jjq.Store) -> None:
    work, other = consumer(), consumer()
    mine = work.receive(2)
    store.delete_channel("letters", "work")
    for use in (
        work.receive, other.receive, mine[0].ack, mine[0].requeue, mine[0].touch, work.pause, work.unpause, work.empty,
        work.counts, lambda: work.paused, work.revive,
    ):  # fmt: skip
        with pytest.raises(jjq.ChannelNotFound, match=mentioning("'work'", "'letters'")):
            use()
    assert store.channels() == []
    assert not (store.path / "channels" / str(work.id)).exists()
    with pytest.raises(jjq.ChannelNotFound):
        store.delete_channel("letters", "work")
    again = store.channel("letters", "work", create=True)
    assert again.id != work.id
    assert len(again.receive(10)) == 4
    work.close()


def test_deleting_the_topic_deletes_its_channels(consumer: Consumer, store: jjq.Store) -> None:
    work = consumer()
    mine = work.receive(2)
    store.delete_topic("letters")
    for use in (work.receive, mine[0].ack, mine[0].requeue, mine[0].touch, work.pause, work.empty, work.counts):
        with pytest.raises(jjq.TopicDeleted):
            use()
    assert store.channels() == []
    store.create_topic("letters")
    assert store.channel("letters", "work", create=True).receive() == []


def interrupt_join(patch: pytest.MonkeyPatch, directory, step: int, interrupt) -> list[str]:
    """Call `interrupt` before the `step`th operation on a channel's files. The result lists the operations so far."""
    operations: list[str] = []

    def intercept(name: str) -> None:
        operation = getattr(files, name)

        def call(path, *arguments, **options):
            if directory in (path, path.parent):
                operations.append(name)
                if len(operations) == step:
                    interrupt()
            return operation(path, *arguments, **options)

        patch.setattr(files, name, call)

    for name in ("make_dirs", "open_lock", "create"):
        intercept(name)
    return operations


@pytest.mark.slow
@pytest.mark.parametrize(("deleted", "error_class"), [("channel", jjq.ChannelNotFound), ("topic", jjq.TopicDeleted)])
def test_deletion_at_any_step_of_a_join_is_reported_and_leaves_no_files(
    store: jjq.Store, deleted: str, error_class: type[jjq.JjqError]
) -> None:
    for step in itertools.count(1):
        name = f"topic-{step}"
        store.create_topic(name).push(b"a")
        channel = store.channel(name, "work", create=True)
        directory = store.path / "channels" / str(channel.id)

        def delete(name: str = name) -> None:
            if deleted == "topic":
                store.delete_topic(name)
            else:
                store.delete_channel(name, "work")

        with pytest.MonkeyPatch.context() as patch:
            operations = interrupt_join(patch, directory, step, delete)
            try:
                deliveries = channel.receive()
            except error_class:
                assert not directory.exists()
                continue
        assert len(operations) < step
        assert values(deliveries) == [b"a"]
        break
    assert step > 4  # the directory, the notification file, the consumer's lock and the watch lock


def test_missing_files_of_a_live_channel_are_a_store_error(consumer: Consumer, store: jjq.Store) -> None:
    work = consumer()
    directory = store.path / "channels" / str(work.id)
    with pytest.MonkeyPatch.context() as patch:
        interrupt_join(patch, directory, 2, directory.rmdir)
        with pytest.raises(jjq.StoreError) as raised:
            work.receive()
    assert raised.value.details["errno"] == errno.ENOENT
    assert values(work.receive()) == [b"a"]


def test_closing_requeues_in_flight_deliveries_immediately(consumer: Consumer) -> None:
    work, other = consumer(), consumer()
    mine = work.receive(3)
    mine[0].ack()
    work.close()
    work.close()
    assert mentions(repr(work), "'work'", "'letters'", "closed")
    assert [(each.record.value, each.attempts) for each in other.receive(10)] == [(b"b", 2), (b"c", 2), (b"d", 1)]
    assert other.counts().returned == 2
    for use in (mine[1].ack, work.receive, work.counts):
        with pytest.raises(jjq.StoreClosed):
            use()


def test_closing_the_store_closes_its_consumers(consumer: Consumer, store: jjq.Store, clock: Clock) -> None:
    with jjq.open(store.path) as second:
        other = second.channel("letters", "work", clock=clock, create=True)
        assert len(other.receive(3)) == 3
    work = consumer()
    assert len(work.receive(10)) == 4
    assert [each.in_flight for each in work.consumers()] == [4]


# --- death -----------------------------------------------------------------------------------------------------------


def test_deliveries_of_a_dead_consumer_are_reassigned_before_their_timeout(consumer: Consumer) -> None:
    dead, other = consumer(), consumer()
    dead.receive(2)[0].ack()
    assert len(other.consumers()) == 1
    other.receive()
    die(dead)
    again = other.receive(10) + other.receive(10)
    assert [(each.record.value, each.attempts) for each in again] == [(b"d", 1), (b"b", 2)]
    assert other.counts().returned == 1
    assert [each.in_flight for each in other.consumers()] == [3]


def test_new_consumer_cleans_up_after_dead_ones(consumer: Consumer, store: jjq.Store) -> None:
    for _ in range(3):
        lost = consumer()
        lost.receive()
        die(lost)
    work = consumer()
    assert len(work.receive(10)) == 4
    where = store.path / "channels" / str(work.id)
    assert sorted(path.suffix for path in where.iterdir()) == ["", ".lock"]
    assert len(work.consumers()) == 1
    for name, age in (
        ("0" * 32, 100),
        ("1" * 32, 0),
    ):  # locks without a row: one of a dead consumer, and one that may still be joining
        lock = where / f"{name}.lock"
        lock.touch()
        os.utime(lock, (time.time() - age,) * 2)
    consumer().receive()
    assert not (where / f"{'0' * 32}.lock").exists()
    assert (where / f"{'1' * 32}.lock").exists()


def test_consumer_presumed_dead_rejoins_as_a_new_one(
    consumer: Consumer, store: jjq.Store, clock: Clock, request: pytest.FixtureRequest
) -> None:
    work, elsewhere = consumer(), jjq.open(store.path, maintenance=False)  # a store never doubts its own consumers
    request.addfinalizer(elsewhere.close)
    other = elsewhere.channel("letters", "work", clock=clock)
    mine = work.receive(2)
    assert values(other.receive(2)) == [b"c", b"d"]
    assert work._consumer_id is not None
    (store.path / "channels" / str(work.id) / f"{work._consumer_id}.lock").unlink()
    assert values(other.receive(2)) == [b"a", b"b"]
    with pytest.raises(jjq.DeliveryExpired):
        work.ack_many(mine)
    other.close()
    assert len(work.receive(10)) == 4


# --- loss ------------------------------------------------------------------------------------------------------------


def test_consumer_whose_timed_out_records_have_all_expired_gets_the_next_one(store, clock):
    topic = store.create_topic("letters", sync="none", segment_rows=2, retention_bytes=1)
    work = store.channel("letters", "work", create=True, ack_timeout=10, max_in_flight=2, clock=clock)
    topic.push_many([b"a", b"b"])
    assert values(work.receive(10)) == [b"a", b"b"]
    topic.push(b"c")
    store.maintain()
    assert topic.offsets()[0].start == 2
    clock.advance(10)
    assert values(work.receive(10)) == [b"c"]


def test_expired_records_are_skipped_and_counted(store: jjq.Store, clock: Clock) -> None:
    topic = store.create_topic("letters", sync="none", segment_rows=2, retention_bytes=1)
    work = store.channel("letters", "work", create=True, ack_timeout=10, clock=clock)
    other = store.channel("letters", "other", create=True, clock=clock)
    for value in (b"a", b"b", b"c"):
        topic.push(value)
    mine = work.receive(3)
    for value in (b"d", b"e"):
        topic.push(value)
    store.maintain()
    assert topic.offsets()[0].start == 4
    clock.advance(10)
    assert values(work.receive(10)) == [b"e"]
    assert work.counts().lost == 4
    with pytest.raises(jjq.DeliveryExpired):
        work.ack_many(mine)
    assert values(other.receive(10)) == [b"e"]
    assert (other.counts().lost, other.counts().depth) == (4, 0)


def test_clock_going_back_does_not_delay_requeued_records(consumer: Consumer, clock: Clock) -> None:
    first, second, third = consumer(), consumer(), consumer()
    first.receive(1)
    second.receive(1)
    clock.advance(5 * 3600)
    first.close()
    clock.advance(-5 * 3600 - 1)
    assert values(third.receive(10)) == [b"a", b"c", b"d"]
    die(second)
    clock.advance(-3600)
    again = consumer()
    assert values(again.receive(10)) == [b"b"]


def test_joining_removes_stale_locks_of_its_own_channel_only(consumer: Consumer, store: jjq.Store) -> None:
    work = consumer()
    locks = [store.path / f"channels/{number}/{'0' * 32}.lock" for number in (work.id, work.id + 1)]
    for path in locks:
        path.parent.mkdir(parents=True)
        path.touch()
        os.utime(path, (0, 0))
    work.receive()
    assert [path.exists() for path in locks] == [False, True]
