"""Subscribers after data loss, offset reuse and forks, and on read-only stores."""

import logging
import multiprocessing
import random
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import jjq
from jjq.base.clock import now_us
from jjq.directory.log import linking
from jjq.engine.consume import windows
from tests.support.disk_faults import Disk, Operation
from tests.support.messages import mentioning, mentions
from tests.support.stores import flip, roll_log


@pytest.fixture
def store(tmp_path: Path) -> Iterator[jjq.Store]:
    with jjq.open(tmp_path / "store") as opened:
        yield opened


@pytest.fixture
def topic(store: jjq.Store) -> jjq.Topic:
    """One partition that holds 0 to 9."""
    topic = store.create_topic("t", sync="none")
    topic.push_many([b"%d" % i for i in range(10)])
    return topic


def expire(store: jjq.Store, topic: jjq.Topic, offset: int, partition: int = 0) -> None:
    """Remove the records before `offset`, as retention does."""
    log = store.context.logs[topic.id, partition]
    roll_log(log)
    store.context.catalog.advance_start(topic.id, partition, offset, [], now_us())


def test_deferred_loss_is_rechecked_after_a_sleep(store: jjq.Store) -> None:
    topic = store.create_topic("t", partitions=2, sync="none")
    subscriber = store.create_subscriber("t", "s")
    topic.push_many([b"lost", b"lost later"], partition=1)
    expire(store, topic, 1, partition=1)
    topic.push_many([b"x", b"y"], partition=0)
    assert [each.value for each in subscriber.poll(1)] == [b"x"]
    expire(store, topic, 2, partition=1)
    subscriber.sleep()
    with pytest.raises(jjq.DataLoss, check=lambda error: error.earliest == 2):
        poll_all(subscriber, [])


def begin_lineage(store: jjq.Store, topic: jjq.Topic, start: int, partition: int = 0) -> None:
    """Start a lineage, as recovery does when a power cut may have moved the end back to `start`."""
    row = store.context.catalog.partition(topic.id, partition)
    linking.roll(
        store.context.catalog,
        row,
        closed=None,
        active=row.active,
        active_schema=row.active_schema,
        boot_id=row.boot_id,
        lineage_start=start,
    )


def poll_all(subscriber: jjq.Subscriber, into: list[jjq.Record]) -> None:
    while more := subscriber.poll(3000):
        into += more


# --- retention -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("use", ["pop", "peek", "poll"])
def test_unread_lost_records_raise_an_error_with_the_remaining_range(
    store: jjq.Store, topic: jjq.Topic, use: str
) -> None:
    subscriber = store.create_subscriber("t", start=2)
    expire(store, topic, 7)
    for _ in range(2):  # the error repeats until the caller acts
        with pytest.raises(
            jjq.DataLoss, check=lambda error: (error.asked, error.earliest, error.lost) == (2, 7, 5)
        ) as caught:
            getattr(subscriber, use)()
        loss = caught.value
        assert (loss.topic, loss.partition, loss.asked, loss.earliest, loss.lost) == ("t", 0, 2, 7, 5)
    assert subscriber.positions() == {0: 2}
    assert (subscriber.lag()[0].records, subscriber.lag()[0].lost) == (3, 5)
    subscriber.seek("earliest")
    assert subscriber.pop().value == b"7"


def test_expired_offsets_cannot_be_started_at(store: jjq.Store, topic: jjq.Topic) -> None:
    expire(store, topic, 7)
    said = mentioning(7, 4, "'earliest'")
    with pytest.raises(jjq.DataLoss, match=said) as caught:
        store.create_subscriber("t", "s", start=3)
    assert caught.value.earliest == 7
    with pytest.raises(jjq.DataLoss, match=said):
        store.channel("t", "c", create=True, start=3)
    assert store.subscribers() == []
    subscriber = store.create_subscriber("t", start="latest")
    with pytest.raises(jjq.DataLoss, match=said):
        subscriber.seek(3)
    assert subscriber.positions() == {0: 10}
    assert store.create_subscriber("t", start=3, on_data_loss="skip").positions() == {0: 7}


@pytest.mark.parametrize("use", ["pop", "poll"])
def test_skip_continues_and_warns_once_per_gap(
    store: jjq.Store, topic: jjq.Topic, use: str, caplog: pytest.LogCaptureFixture
) -> None:
    subscriber = store.create_subscriber("t", "s", start=2, on_data_loss="skip")
    expire(store, topic, 7)
    with caplog.at_level(logging.WARNING, "jjq.subscriber"):
        for expected in (b"7", b"8", b"9"):
            record = subscriber.pop() if use == "pop" else subscriber.poll(1)[0]
            assert record is not None
            assert record.value == expected
    assert subscriber.skipped == 5
    (message,) = [record.getMessage() for record in caplog.records]
    assert mentions(message, "'s'", "'t'", "partition 0", 7, 2)
    subscriber.commit()
    assert subscriber.positions() == {0: 10}


def test_a_skip_is_durable_with_the_pop_and_not_with_the_poll(store: jjq.Store, topic: jjq.Topic) -> None:
    subscriber = store.create_subscriber("t", start=2, on_data_loss="skip")
    expire(store, topic, 7)
    subscriber.poll(1)
    assert subscriber.positions() == {0: 2}
    subscriber.peek()
    assert subscriber.positions() == {0: 7}


def test_prefetched_records_are_returned_even_if_they_have_expired(store: jjq.Store, topic: jjq.Topic) -> None:
    subscriber = store.create_subscriber("t")
    assert subscriber.pop().value == b"0"
    expire(store, topic, 7)
    assert [subscriber.pop().value for _ in range(9)] == [b"%d" % i for i in range(1, 10)]


def test_loss_after_polled_records_does_not_discard_them(store: jjq.Store) -> None:
    topic = store.create_topic("two", partitions=2, sync="none")
    for partition in range(2):
        topic.push_many([b"x"] * 2000, partition=partition)
    subscriber = store.create_subscriber("two")
    first = subscriber.poll(1000)
    expire(store, topic, 1900, partition=1)
    records = first + subscriber.poll(3000)  # only part of partition 1 was prefetched
    with pytest.raises(jjq.DataLoss) as caught:
        poll_all(subscriber, records)
    assert caught.value.partition == 1
    assert [r.offset for r in records if r.partition == 1] == list(range(caught.value.asked))
    subscriber.seek({1: "earliest"})
    poll_all(subscriber, records)
    assert [r.offset for r in records if r.partition == 0] == list(range(2000))
    assert [r.offset for r in records if r.partition == 1] == [*range(caught.value.asked), *range(1900, 2000)]


def test_emptying_moves_a_subscriber_past_expired_records(store: jjq.Store, topic: jjq.Topic) -> None:
    subscriber = store.create_subscriber("t", start=2)
    expire(store, topic, 10)
    topic.empty()
    assert subscriber.positions() == {0: 10}
    assert subscriber.pop() is None
    topic.push(b"10")
    assert subscriber.pop().value == b"10"


def test_loss_is_reported_at_a_cursor_that_another_handle_moved_back(store: jjq.Store, topic: jjq.Topic) -> None:
    subscriber, other = store.create_subscriber("t", "s"), store.subscriber("s")
    while other.pop() is not None:
        pass
    subscriber.seek(3)
    expire(store, topic, 10)
    topic.push(b"10")
    store.context.catalog.advance_start(topic.id, 0, 10, [], now_us())
    with pytest.raises(jjq.DataLoss, check=lambda error: error.asked == 3):
        other.pop()


# --- lineage ---------------------------------------------------------------------------------------------------------


def test_cursor_past_reused_offsets_is_data_loss(store: jjq.Store, topic: jjq.Topic) -> None:
    subscriber = store.create_subscriber("t", start=8)
    begin_lineage(store, topic, 5)
    for use in (subscriber.pop, subscriber.peek, subscriber.poll):
        with pytest.raises(jjq.DataLoss, match=mentioning(5, 8)) as caught:
            use()
        assert (caught.value.asked, caught.value.earliest, caught.value.lost) == (8, 5, 3)
    lag = subscriber.lag()[0]
    assert (lag.records, lag.lost) == (5, 3)
    subscriber.seek(8)
    assert subscriber.pop().value == b"8"


def test_skip_resumes_at_the_first_reused_offset(store: jjq.Store, topic: jjq.Topic) -> None:
    subscriber = store.create_subscriber("t", start=8, on_data_loss="skip")
    other = store.create_subscriber("t", start=8, on_data_loss="skip")
    begin_lineage(store, topic, 5)
    assert [record.value for record in other.poll()] == [b"5", b"6", b"7", b"8", b"9"]
    other.commit()
    assert other.positions() == {0: 10}
    assert subscriber.pop().value == b"5"
    assert subscriber.positions() == {0: 6}
    assert (subscriber.skipped, other.skipped) == (3, 3)


def test_cursor_before_reused_offsets_continues_in_the_new_lineage(store: jjq.Store, topic: jjq.Topic) -> None:
    subscriber = store.create_subscriber("t", start=3)
    assert subscriber.peek().value == b"3"
    begin_lineage(store, topic, 5)
    assert [subscriber.pop().value for _ in range(7)] == [b"%d" % i for i in range(3, 10)]
    assert store.context.catalog.cursors(subscriber.id) == {0: (10, 1)}


def test_records_read_ahead_in_an_old_lineage_are_not_popped(store: jjq.Store, topic: jjq.Topic) -> None:
    subscriber = store.create_subscriber("t")
    assert [subscriber.pop().value for _ in range(6)] == [b"%d" % i for i in range(6)]  # 6 to 9 are read ahead
    begin_lineage(store, topic, 5)
    with pytest.raises(jjq.DataLoss, match=mentioning(5, 6)):
        subscriber.pop()


def test_position_past_the_end_is_data_loss_instead_of_an_endless_wait(store: jjq.Store, topic: jjq.Topic) -> None:
    subscriber = store.create_subscriber("t", on_data_loss="skip")
    store.context.catalog.set_cursors(subscriber.id, {0: (99, 0)}, only_forward=False)
    strict = store.create_subscriber("t")
    store.context.catalog.set_cursors(strict.id, {0: (99, 0)}, only_forward=False)
    with pytest.raises(jjq.DataLoss, match=mentioning(10, 99)):
        strict.pop(timeout=None)
    assert subscriber.pop() is None
    topic.push(b"10")
    assert subscriber.pop().value == b"10"


# --- reading ahead ---------------------------------------------------------------------------------------------------


def test_large_records_are_read_ahead_by_bytes(store: jjq.Store) -> None:
    topic = store.create_topic("big", sync="none")
    topic.push_many([bytes(300_000)] * 40)
    subscriber = store.create_subscriber("big")
    for offset in range(40):
        assert subscriber.pop().offset == offset
        window = subscriber._pop_fetcher._windows[0]
        held = sum(len(record.value) for record in window.records) + (window.batch.nbytes if window.batch else 0)
        assert held <= 2 * windows._WINDOW_BYTES[1]


def test_sleep_releases_every_record(store: jjq.Store, topic: jjq.Topic) -> None:
    subscriber = store.create_subscriber("t")
    subscriber.pop(), subscriber.poll(1)
    subscriber.sleep()
    for each in (subscriber._pop_fetcher, subscriber._poll_fetcher):
        assert not each._windows[0].records
        assert each._windows[0].batch is None
    subscriber.wakeup()
    assert [record.value for record in subscriber._pop_fetcher._windows[0].records] == [b"%d" % i for i in range(1, 10)]


@pytest.mark.slow
def test_follower_and_later_reader_get_the_same_records_of_every_form(store: jjq.Store) -> None:
    topic = store.create_topic("forms", sync="none", segment_rows=40)
    live = store.create_subscriber("forms")
    assert live.pop() is None
    chance = random.Random(5)
    pushes: list[Callable[[int], object]] = [
        lambda i: topic.push(b"%d" % i),
        lambda i: topic.push(b"%d" % i, key=b"k"),
        lambda i: topic.push(None, key=b""),
        lambda i: topic.push(b""),
        lambda i: topic.push(b"%d" % i, headers={"h": b"%d" % i}),
        lambda i: topic.push_many([b"%d" % i] * chance.randrange(1, 5), keys=None),
        lambda i: topic.push(bytes(100_000)),
    ]
    got: list[jjq.Record] = []
    for i in range(400):
        for _ in range(chance.randrange(1, 4)):
            chance.choice(pushes)(i)
        got += live.poll(chance.choice([1, 3, 100])) if i % 2 else []
    while more := live.poll(100):
        got += more
    later = store.create_subscriber("forms")
    expected: list[jjq.Record] = []
    poll_all(later, expected)
    assert got == expected
    assert [each.offset for each in got] == list(range(topic.offsets()[0].end))


def test_follower_detects_a_flipped_bit_in_a_new_record(store: jjq.Store, topic: jjq.Topic) -> None:
    subscriber = store.create_subscriber("t")
    subscriber.poll(100)
    topic.push(b"one")
    assert subscriber.poll()[0].value == b"one"
    before = Path(topic.segments()[0].path).stat().st_size
    topic.push(b"two")
    flip(Path(topic.segments()[0].path), before + 300)
    with pytest.raises(jjq.DamagedSegment, match="checksum"):
        subscriber.poll()


# --- stores that cannot be written ------------------------------------------------------------------------------------


class Unreadable(Disk):
    """A disk on which reading the pushed data or a reopened index fails."""

    def step(self, operation: Operation) -> None:
        if (operation.kind, Path(operation.path).suffix) in (("read", ".arrows"), ("open", ".index")):
            raise self.failure(operation)


def test_unreadable_disk_raises_a_store_error_for_a_follower(store: jjq.Store, topic: jjq.Topic) -> None:
    subscriber = store.create_subscriber(topic.name, start="latest")
    for _ in range(2):  # from the second record on, it follows one record at a time
        topic.push(b"v")
        assert subscriber.pop() is not None
    topic.push(b"v")
    with Unreadable():
        with pytest.raises(jjq.StoreError):
            subscriber.pop()
        with pytest.raises(jjq.StoreError):
            store.offsets()
    assert subscriber.pop() is not None


def test_read_only_store_allows_peek_and_poll_but_refuses_pop(store: jjq.Store, topic: jjq.Topic) -> None:
    store.create_subscriber("t", "s", start=4)
    store.close()
    before = {path: path.stat().st_mtime_ns for path in store.path.rglob("*") if not path.name.startswith("catalog")}
    with jjq.open(store.path, read_only=True) as shut, jjq.open(store.path, read_only=True) as second:
        subscriber = shut.subscriber("s")
        assert subscriber.peek().value == b"4"
        assert [record.value for record in subscriber.poll(2)] == [b"4", b"5"]
        assert [record.value for record in second.subscriber("s").poll(1)] == [b"4"]
        assert next(iter(subscriber)).value == b"6"
        assert subscriber.lag()[0].records == 6
        for use in (subscriber.pop, subscriber.commit, lambda: subscriber.seek(0)):
            with pytest.raises(jjq.StoreReadOnly):
                use()
        for change in (lambda: shut.create_subscriber("t"), lambda: shut.delete_subscriber("s")):
            with pytest.raises(jjq.StoreReadOnly):
                change()
    after = {path: path.stat().st_mtime_ns for path in store.path.rglob("*") if not path.name.startswith("catalog")}
    assert after == before


# --- locks and forks -------------------------------------------------------------------------------------------------


def test_no_lock_file_outlives_its_subscriber(store: jjq.Store, topic: jjq.Topic) -> None:
    with store.create_subscriber("t", "s") as subscriber:
        subscriber.poll(1)
        assert (store.path / "subscribers" / f"{subscriber.id}.lock").exists()
    store.delete_subscriber("s")
    assert list((store.path / "subscribers").iterdir()) == []
    with store.create_subscriber("t", "s") as subscriber:
        subscriber.poll(1)
    store.delete_topic("t")
    assert f"subscribers/{subscriber.id}.lock" in store.context.catalog.garbage()


def test_an_abandoned_handle_frees_the_consumer_lock(store: jjq.Store, topic: jjq.Topic) -> None:
    store.create_subscriber("t", "s").poll(1)
    assert store.subscriber("s").poll(1)[0].value == b"0"


def _in_a_fork(work: object, *arguments: object) -> object:
    """The result of a function in a forked child of this process."""
    context = multiprocessing.get_context("fork")
    mine, theirs = context.Pipe()

    def run() -> None:
        try:
            theirs.send(work(*arguments))  # type: ignore[operator]
        except BaseException as error:
            theirs.send(repr(error))

    child = context.Process(target=run)
    child.start()
    theirs.close()
    try:
        assert mine.poll(60), "the child does nothing"
        return mine.recv()
    finally:
        child.kill()
        child.join()
        mine.close()


@pytest.mark.slow
def test_forked_child_keeps_popping_and_the_parent_keeps_polling(store: jjq.Store, topic: jjq.Topic) -> None:
    subscriber = store.create_subscriber("t", "s")
    assert subscriber.poll(2)[0].value == b"0"
    assert subscriber.pop().value == b"0"
    assert _in_a_fork(lambda: subscriber.pop().value) == b"1"
    assert subscriber.pop().value == b"2"
    assert "SubscriberBusy" in str(_in_a_fork(subscriber.poll))
    assert "SubscriberBusy" in str(_in_a_fork(lambda: store.subscriber("s").poll()))
    # The child closed its copy of the lock, and the parent still holds it.
    with pytest.raises(jjq.SubscriberBusy):
        store.subscriber("s").poll()
    assert [record.value for record in subscriber.poll(2)] == [b"3", b"4"]
    subscriber.close()
    assert _in_a_fork(lambda: [record.value for record in store.subscriber("s").poll(2)]) == [b"3", b"4"]


@pytest.mark.slow
def test_a_fork_while_another_thread_waits_leaves_the_child_free(store: jjq.Store, topic: jjq.Topic) -> None:
    subscriber = store.create_subscriber("t", "s", start="latest")
    waiter = threading.Thread(target=lambda: subscriber.pop(timeout=None))
    waiter.start()
    for _ in range(5):
        assert _in_a_fork(subscriber.peek) is None
    topic.push(b"x")
    waiter.join()
    assert subscriber.pop() is None


def test_deleted_topic_is_reported_repeatedly_despite_prefetched_records(store: jjq.Store) -> None:
    topic = store.create_topic("gone")
    topic.push_many([b"x"] * 5000)
    subscriber = store.create_subscriber("gone", "s")
    assert len(subscriber.poll(max_records=10)) == 10
    store.delete_topic("gone")
    for _ in range(3):
        with pytest.raises(jjq.TopicDeleted):
            subscriber.poll()


# --- polling for another process ---------------------------------------------------------------------------------------


def test_handle_closed_after_a_poll_returns_no_positions(store: jjq.Store, topic: jjq.Topic) -> None:
    """A broker may stop between a poll and its response. Records sent without their positions would be lost."""
    subscriber = store.create_subscriber("t")
    assert subscriber.polled() == {}
    assert len(subscriber.poll(3)) == 3
    assert subscriber.polled() == {0: (3, 0)}
    subscriber.close()
    with pytest.raises(jjq.StoreClosed):
        subscriber.polled()
    with pytest.raises(jjq.StoreClosed):
        subscriber.commit_to({0: (3, 0)})
