"""A subscriber or channel that falls behind a base gets its remaining rows, and never misses a delete silently."""

import time

import pytest

import jjq
from jjq.engine.maintenance import tombstones
from tests.support.tables import files_with, pass_history, small_snapshots

SCHEMA = {"id": str, "n": int}
TABLES = pytest.mark.parametrize("settings", [{}, {"sequence_by": "n"}], ids=["by offset", "by sequence"])


def create(store, **settings):
    return store.create_topic("t", schema=SCHEMA, key="id", history="1 day", sync="none", **settings)


def push(topic, changes):
    """Pushes one record for each word, which is a key or, after a minus sign, its delete."""
    first = sum(bounds.end for bounds in topic.offsets())
    rows = [
        {"id": word.lstrip("-"), "n": first + index, "_deleted": word.startswith("-")}
        for index, word in enumerate(changes.split())
    ]
    topic.push_many(rows)


def words(records):
    return " ".join(("-" if record.value["_deleted"] else "") + record.value["id"] for record in records)


def drain(channel, count=100):
    records = []
    while deliveries := channel.receive(count, 0):
        records += [delivery.record for delivery in deliveries]
        channel.ack_many(deliveries)
    return records


def poll_all(subscriber):
    records = []
    while batch := subscriber.poll(2, timeout=0):
        records += batch
    subscriber.commit()
    return records


def expire_unread_deletes(store, monkeypatch):
    monkeypatch.setattr(tombstones, "UNREAD_RETENTION_US", 0)
    for _ in range(2):
        assert store.maintain(grace_us=0).errors == []


@pytest.mark.core
@TABLES
def test_consumers_get_the_current_rows_and_their_unread_deletes(store, settings):
    topic = create(store, **settings)
    polling, popping = (store.create_subscriber("t", name) for name in ("polling", "popping"))
    channels = [store.channel("t", f"ordered-{ordered}", create=True, ordered=ordered) for ordered in (False, True)]
    push(topic, "a b")
    assert [words(poll_all(polling)), words(iter(popping.pop, None))] == ["a b"] * 2
    assert [words(drain(channel)) for channel in channels] == ["a b"] * 2
    with small_snapshots():
        for changes in ("c d c -a e", "f g d h i"):
            push(topic, changes)
            store.maintain()  # builds a cache, which lacks the delete
            pass_history(store)
    push(topic, "j")
    assert topic.offsets()[0].start == 12
    assert [(lag.records, lag.lost) for lag in polling.lag()] == [(9, 0)]
    assert [(reader["lag"], reader["lost"]) for reader in store.stats()["readers"]] == [(9, 0)] * 4
    expected = "c -a e f g d h i j"
    assert [words(poll_all(polling)), words(iter(popping.pop, None))] == [expected] * 2
    assert [words(drain(channel, 3)) for channel in channels] == [expected] * 2
    assert [(reader["lag"], reader["lost"]) for reader in store.stats()["readers"]] == [(0, 0)] * 4
    assert sorted(topic.table()["id"].to_pylist()) == list("bcdefghij")


@pytest.mark.slow
@pytest.mark.embedded
@TABLES
@pytest.mark.parametrize("release", ["catching up", "time", "vacuum"])
def test_consumer_delays_only_the_erasure_of_a_deleted_key(store, settings, release, monkeypatch):
    topic = store.create_topic("t", schema=SCHEMA | {"v": str}, key="id", history="1 day", compression=None, **settings)
    subscriber = store.create_subscriber("t")
    topic.push_many([{"id": "secret-key", "n": 1, "v": "secret-value"}, {"id": "secret-key", "n": 2, "_deleted": True}])
    pass_history(store)
    assert files_with(store.path / "topics", b"secret-value") == []
    assert files_with(store.path / "topics", b"secret-key") != []
    if release == "vacuum":
        with pytest.raises(jjq.TopicInUse):
            store.vacuum("t", 0)
        store.delete_subscriber(subscriber.name)
        store.vacuum("t", 0)
    elif release == "catching up":
        assert words(poll_all(subscriber)) == "-secret-key"
        store.maintain(grace_us=0)
    else:
        expire_unread_deletes(store, monkeypatch)
    assert files_with(store.path / "topics", b"secret-key") == []


@pytest.mark.slow
@TABLES
def test_erased_delete_is_reported_once_and_no_row_is_skipped(store, settings, monkeypatch):
    topic = create(store, **settings)
    strict = store.create_subscriber("t", "strict")
    skipping = store.create_subscriber("t", "skipping", on_data_loss="skip")
    channel = store.channel("t", "c", create=True)
    push(topic, "a b -a c d -c e d")
    pass_history(store)
    expire_unread_deletes(store, monkeypatch)
    push(topic, "f")
    pass_history(store)
    assert [lag.lost for lag in strict.lag()] == [1]
    assert words([strict.pop()]) == "b"
    with pytest.raises(jjq.DataLoss) as raised:
        strict.pop()
    assert (raised.value.asked, raised.value.earliest) == (5, 6)
    with pytest.raises(jjq.DataLoss):
        strict.seek({0: 5})
    strict.seek({0: raised.value.earliest})
    assert words(poll_all(strict)) == "e d f"
    assert (words(poll_all(skipping)), skipping.skipped) == ("b e d f", 1)
    assert (words(drain(channel)), channel.counts().lost) == ("b e d f", 1)


@pytest.mark.slow
def test_abandoned_consumer_goes_on_without_a_loss_if_no_key_was_deleted(store, monkeypatch):
    topic = create(store, sequence_by="n")
    subscriber = store.create_subscriber("t")
    channel = store.channel("t", "c", create=True)
    push(topic, "a b a")
    topic.push({"id": "a", "n": -1})  # it loses, so the base ends with a gap
    pass_history(store)
    expire_unread_deletes(store, monkeypatch)
    assert (words(iter(subscriber.pop, None)), subscriber.positions()) == ("b a", {0: 4})
    assert (words(drain(channel)), channel.counts().lost) == ("b a", 0)


@pytest.mark.slow
@pytest.mark.parametrize("ordered", [False, True])
def test_unfinished_jobs_and_dead_letters_outlive_the_history(store, ordered):
    topic = store.create_topic("t", cleanup_policy="compact", history="50 ms", retention_waits=True, sync="none")
    channel = store.channel("t", "c", create=True, ordered=ordered)
    names = ["returned", "rejected later", "dead", "dead and replaced"]
    topic.push_many([b"job"] * 4, keys=names)
    returned, rejected_later, *dead = channel.receive(4, 0)
    channel.reject_many(dead)
    store.alter_topic("t", retention_waits=False)
    topic.push(b"job", key="delayed", delay=1.0)
    due_at = time.monotonic() + 0.9
    topic.push(b"new job", key="dead and replaced")
    pass_history(store)
    assert topic.offsets()[0].start == 6
    returned.requeue(0.06)
    rejected_later.reject()
    assert channel.revive() == 2
    received_at = {}
    while len(received_at) < 5:
        (delivery,) = channel.receive(1, 30)
        received_at[delivery.record.key.decode(), delivery.record.value] = time.monotonic()
        delivery.ack()
    expected = {(name, b"job") for name in [*names[:3], "delayed"]} | {("dead and replaced", b"new job")}
    assert received_at.keys() == expected
    assert received_at["delayed", b"job"] > due_at
    counts = channel.counts()
    assert (counts.depth, counts.in_flight, counts.deferred, counts.lost) == (0, 0, 0, 0)


@pytest.mark.slow
def test_channel_gets_rows_that_are_further_apart_than_a_lease(store):
    topic = store.create_topic("t", cleanup_policy="compact", history="1 day", sync="none")
    channel = store.channel("t", "c", create=True)
    offsets = [0, 1, 3, 5000, 5002, 12_000]
    topic.push_many([b"v"] * 12_002, keys=[str(offset) if offset in offsets else "hot" for offset in range(12_002)])
    pass_history(store)
    deliveries = channel.receive(100, 0)
    assert [delivery.record.offset for delivery in deliveries] == [*offsets, 12_001]
    channel.release_many(deliveries)
    assert [record.offset for record in drain(channel, 2)] == [*offsets, 12_001]
    assert channel.counts().acked == 7


@pytest.mark.parametrize("max_attempts", [1, 5], ids=["exhausted", "redelivered"])
@pytest.mark.parametrize(("change", "expected", "lost"), [("a", "a", 0), ("-a", "", 2)], ids=["replaced", "erased"])
def test_unfinished_job_is_lost_only_if_a_delete_was_erased(store, monkeypatch, max_attempts, change, expected, lost):
    topic = create(store)
    channel = store.channel("t", "c", create=True, max_attempts=max_attempts)
    push(topic, "a")
    (delivery,) = channel.receive(1, 0)
    push(topic, change)
    pass_history(store)
    expire_unread_deletes(store, monkeypatch)
    delivery.requeue()
    assert words(drain(channel) + drain(channel)) == expected
    counts = channel.counts()
    assert (counts.depth, counts.in_flight, counts.dead) == (0, 0, 0)
    assert (counts.acked, counts.lost) == (len(expected), lost)
