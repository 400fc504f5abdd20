"""Corrections of a topic without a key, beside its writers and consumers."""

import contextlib
import functools
import itertools
import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest

import jjq
from jjq.engine.swaps import continuation
from jjq.filters.predicates import Junction
from jjq.plans.overwrites import plan_overwrite
from jjq.plans.plan import Swap
from jjq.plans.provenance import Provenance
from tests.support.continued_topics import after, before_swap, create, no_wait, numbers, rows, stored, taken
from tests.support.kept_segments import start as start_edits

__all__ = ["before_swap", "no_wait"]


@pytest.mark.slow
@pytest.mark.parametrize("locked_bytes", [0, 1 << 20])
def test_appends_are_carried_before_the_new_rows_even_if_they_match(store, before_swap, monkeypatch, locked_bytes):
    monkeypatch.setattr(continuation, "_LOCKED_BYTES", locked_bytes)
    topic, pushed = create(store), []
    before_swap(lambda: pushed.append(topic.push({"n": 1}, key="k", headers={"h": "v"})))
    store.overwrite_topic("t", after(lambda: topic.push({"n": 5}), -1), "n < 2")
    assert stored(store) == list(enumerate([2, 3, 5, 1, -1], 2))
    (record,) = store.topic("t").records(store.topic("t").plan(0, 5, 6))
    assert (record.key, dict(record.headers), record.timestamp) == (b"k", {"h": b"v"}, pushed[0].timestamp)


def test_a_program_with_its_own_read_point_conflicts_with_appends(store):
    topic = create(store)
    with pytest.raises(jjq.CommitConflict) as raised:
        store.overwrite_topic("t", after(lambda: topic.push({"n": 4}), -1), "n < 2", read_at=jjq.ReadPoint.of(topic))
    assert (raised.value.details["precondition"], numbers(store)) == ("no_new_records", [0, 1, 2, 3, 4])


@pytest.mark.parametrize("is_reader", [False, True])
def test_lazy_rows_conflict_with_a_matching_append_that_they_may_include(store, is_reader):
    topic = create(store)

    def batches():
        topic.push({"n": -1})
        yield from topic.read(where="n < 2")

    new = pa.RecordBatchReader.from_batches(topic.schema, batches()) if is_reader else batches()
    with pytest.raises(jjq.CommitConflict) as raised:
        store.overwrite_topic("t", new, "n < 2")
    assert (raised.value.details["precondition"], numbers(store)) == ("no_new_records", [0, 1, 2, 3, -1])
    assert "drafts" not in store.topic("t").describe()


@pytest.mark.parametrize("kind", ["list", "table", "pandas"])
def test_rows_in_memory_do_not_conflict_with_a_matching_append(store, monkeypatch, kind):
    topic, begin, table = create(store), Swap.begin, pa.table({"n": [-2]})
    monkeypatch.setattr(Swap, "begin", lambda *arguments: (topic.push({"n": -1}), begin(*arguments))[1])
    store.overwrite_topic(
        "t", {"list": table.to_pylist, "table": table.slice, "pandas": table.to_pandas}[kind](), "n < 2"
    )
    assert numbers(store) == [2, 3, -1, -2]


@pytest.mark.slow
@pytest.mark.parametrize("has_started", [False, True])
def test_follow_continues_across_corrections(store, before_swap, has_started):
    topic = create(store, partitions=2)
    batches = store.follow(topic, {0: (0 if has_started else 4, 0), 1: (0, 0)})
    records = itertools.chain.from_iterable(batches)
    assert not has_started or len(next(batches)) == 4
    before_swap(lambda: topic.push({"n": 4}, partition=0))
    store.delete_rows("t", "n = 1")
    store.delete_rows("t", "n = 2")
    topic.push({"n": 5}, partition=0)
    assert next(records).value == {"n": 4}  # both topics have it
    assert taken([next(records)]) == [(5, 5)]
    store.delete_rows("t", "n = 3")
    topic.push({"n": 6}, partition=1)
    assert taken([next(records)]) == [(0, 6)]
    store.overwrite_topic("t", rows(7))
    with pytest.raises(jjq.TopicDeleted):
        next(records)


def test_follow_skips_nothing_between_removed_rows(store):
    topic = create(store)
    batches = store.follow(topic, {0: (0, 0)})
    assert len(next(batches)) == 4
    topic.push_many(rows(4, 5, 6))
    store.delete_rows("t", "n IN (0, 5)")
    topic.push({"n": 7})
    values = (record.value["n"] for record in itertools.chain.from_iterable(batches))
    assert {4, 6} <= set(itertools.takewhile(lambda n: n != 7, values))


CONFLICTS = {
    "same_topic": lambda store: store.delete_rows("t", "n = 3"),
    "same_definition": lambda store: store.alter_topic("t", partitions=2),
    "not_trimmed": lambda store: store.topic("t").trim(1),
    "no_new_records": lambda store: store.overwrite_topic("t", rows(9), "n = 9"),
}


@pytest.mark.slow
@pytest.mark.parametrize("precondition", CONFLICTS)
def test_other_changes_conflict(store, before_swap, precondition):
    create(store, retention="1 day")
    before_swap(lambda: CONFLICTS[precondition](store))
    correct = functools.partial(store.delete_rows, "t")
    if precondition == "no_new_records":  # a delete would repeat itself, and remove the new row too
        correct = functools.partial(store.overwrite_topic, "t", rows(3))
    with pytest.raises(jjq.CommitConflict) as raised:
        correct("n IN (1, 3, 9)")
    assert raised.value.details["precondition"] == precondition
    assert 1 in numbers(store)
    assert "drafts" not in store.topic("t").describe()


@pytest.mark.slow
@pytest.mark.parametrize("is_during_copy", [False, True])
def test_retention_is_no_conflict(store, before_swap, is_during_copy):
    topic = store.create_topic("t", schema={"n": int}, retention_segments=2, segment_rows=2)
    for n in range(0, 8, 2):
        topic.push_table(pa.table({"n": [n, n + 1]}), writer_id="w", batch_id=n)
    before_swap(store.maintain)
    store.overwrite_topic("t", after(bool if is_during_copy else store.maintain, 8), "n >= 7")
    assert numbers(store) == [0, 1, 2, 3] * is_during_copy + [4, 5, 6, 8]


def test_retention_waits_for_a_correction_that_began_after_it_listed_the_topics(store, before_swap, monkeypatch):
    monkeypatch.setattr("jjq.engine.maintenance.run.topics_being_corrected", lambda *_: set())
    topic, expired = store.create_topic("t", schema={"n": int}, retention_segments=1, segment_rows=1), []
    for n in range(3):
        topic.push_table(pa.table({"n": [n]}), writer_id="w", batch_id=n)
    before_swap(lambda: expired.append(store.maintain().expired))
    store.delete_rows("t", "n = 1")
    assert expired == [0]


def test_a_new_row_cannot_hide_a_carried_value_of_its_key(store, before_swap):
    topic = store.create_topic("t", schema={"n": int}, cleanup_policy="compact")
    topic.push_many(rows(0, 1), keys=["a", "b"])
    store.create_subscriber("t", "s", start="latest")
    before_swap(lambda: topic.push({"n": 2}, key="b"))
    store.overwrite_topic("t", pa.table({"n": [-1], "_key": [b"a"]}), "n <= 0")
    store.subscriber("s").seek("latest")
    before_swap(lambda: topic.push({"n": 3}, key="a"))
    with pytest.raises(jjq.CommitConflict):
        store.overwrite_topic("t", pa.table({"n": [-2], "_key": [b"a"]}), "n <= 0")
    assert store.topic("t").table()["n"].to_pylist() == [2, 3]


WRITERS = {
    "push": lambda topic: [topic.push({"n": n}) for n in (8, 9)],
    "many": lambda topic: topic.push_many(rows(8, 9), keys=["a", "c"]),
    "atomic": lambda topic: topic.push_many(rows(8, 9), keys=["a", "c"], atomic=True),
    "table": lambda topic: topic.push_table(pa.table({"n": [8, 9]}), key="n"),
    "once": lambda topic: topic.push_table(pa.table({"n": [8, 9]}), writer_id="w", batch_id=0),
    "merge": lambda topic: topic.push_table(pa.table({"n": [8, 9], "x": [1, 2]}), merge_schema=True),
    "file": lambda topic: [topic.push_file(b"photo", {"n": n}) for n in (8, 9)],
}


@pytest.mark.slow
@pytest.mark.sampled(7)
@pytest.mark.parametrize("writer", WRITERS)
def test_an_idle_handle_follows_corrections_after_their_topics_are_erased(store, reopen, writer, monkeypatch):
    monkeypatch.setattr(continuation, "_EARLIER_IDS", 1)
    topic, other = create(store, partitions=3), reopen()
    other.alter_topic("t", add_columns={"note": str})
    other.delete_rows("t", "n = 0")
    other.delete_rows("t", "n = 2")
    other.erase_replaced("t")
    WRITERS[writer](topic)
    assert sorted(numbers(store)) == [1, 3, 8, 9]


def test_pushes_and_reads_follow_a_correction(store, topic):
    reader, slices, lazy = store.topic("letters"), topic.plan(0, 0, 2), topic.read(where="_offset < 2")
    store.delete_rows("letters", "_offset = 0")
    assert topic.push(b"e").offset == 4
    assert [record.value for record in topic.records(slices)] == lazy.read_all()["value"].to_pylist() == [b"a", b"b"]
    assert reader.read(2).read_all()["value"].to_pylist() == [b"c", b"d", b"e"]
    assert reader.read().read_all()["value"].to_pylist() == [b"b", b"c", b"d", b"e"]


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["replace", "revert"])
def test_a_handle_does_not_follow_across_a_replacement(store, ending):
    create(store)
    store.delete_rows("t", "n = 0")
    store.delete_rows("t", "n = 1")
    topic = store.topic("t")
    store.overwrite_topic("t", rows(2, 3)) if ending == "replace" else store.revert_topic("t")
    store.delete_rows("t", "n = 2")
    with pytest.raises(jjq.TopicDeleted):
        topic.push({"n": 9})


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize("inline_bytes", [0, 1 << 20])
@pytest.mark.parametrize("writer", [(), ("w", 0)])
def test_files_staged_before_the_swap_are_committed_once(store, writer, inline_bytes):
    topic = create(store)
    with store.stage(inline_bytes=inline_bytes) as stage:
        stage.write(topic, pa.table({"n": [8]}))
        files = stage.finish()
    store.delete_rows("t", "n = 0")
    store.erase_replaced("t")
    assert store.commit(files, *writer).positions == {"t": {0: (4, 5)}}
    if writer:
        assert store.commit(files, *writer).duplicate
    else:
        with pytest.raises((jjq.StagedFileMissing, jjq.InvalidArgument)):
            store.commit(files)
    assert numbers(store) == [1, 2, 3, 8]


def test_a_batch_from_before_the_swap_is_not_stored_again(store):
    topic = create(store)
    with store.stage() as stage:
        stage.write(topic, pa.table({"n": [7]}))
        store.commit(files := stage.finish())
    WRITERS["once"](topic)
    store.delete_rows("t", "n = 0")
    assert WRITERS["once"](topic).duplicate
    with pytest.raises(jjq.InvalidArgument):
        store.commit(files)
    assert numbers(store) == [1, 2, 3, 7, 8, 9]


def test_carried_records_keep_their_large_objects(store, before_swap):
    topic = create(store)
    before_swap(lambda: topic.push_file(b"photo", {"n": 4}))
    store.delete_rows("t", "n = 0")
    store.erase_replaced("t")
    store.maintain(grace_us=0)
    with store.open_object(store.create_subscriber("t", "s", start=4).pop()) as file:
        assert file.read() == b"photo"


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("erases", [False, True])
def test_a_subscriber_keeps_its_position_and_gets_new_rows(store, reopen, before_swap, caplog, erases):
    topic, subscriber = create(store), store.create_subscriber("t", "s", start="earliest")
    subscriber.poll(3)
    subscriber.commit()
    before_swap(lambda: topic.push({"n": 4}))
    reopen().overwrite_topic("t", rows(-1), "n IN (1, -1)")
    if erases:
        store.erase_replaced("t")
    assert stored(store) == [(1, 0), (2, 2), (3, 3), (4, 4), (5, -1)]
    assert taken(subscriber.poll(9) + subscriber.poll(9)) == [(3, 3), (4, 4), (5, -1)]
    subscriber.commit()
    assert store.subscriber("s").positions() == {0: 6}
    assert "subscriber 's'" in caplog.text
    subscriber.seek("earliest")
    assert taken(subscriber.poll(1)) == [(1, 0)]


def test_updates_are_not_delivered_and_no_consumer_blocks_them(store):
    create(store)
    ahead, behind = (store.create_subscriber("t", start, start=start) for start in ("latest", "earliest"))
    start_edits(store, [(0, 1, 10)], [7])()
    assert taken(ahead.poll(9)) == [(4, 7)]
    assert taken(behind.poll(9)) == list(enumerate([0, 10, 2, 3, 7]))


def test_new_rows_with_old_timestamps_are_delivered(store):
    old = create(store).read(where="n = 1", metadata=["_timestamp"]).read_all()
    store.topic("t").push({"n": 4})
    subscriber = store.create_subscriber("t", "s", start="latest")
    store.overwrite_topic("t", old, "n = 1")
    assert taken(subscriber.poll(9)) == [(5, 1)]


@pytest.mark.slow
def test_lagging_consumers_block_until_they_catch_up(store, monkeypatch):
    create(store)
    subscriber, channel = store.create_subscriber("t", "s", start=1), store.channel("t", "c", create=True, start=0)
    store.reset_group("g", 1, topic="t", create=True)
    held = channel.receive(4)
    with pytest.raises(jjq.TopicInUse) as raised:
        store.delete_rows("t", "n = 1")
    assert raised.value.details["lags"] == {"channel 'c'": 4, "group 'g'": 3, "subscriber 's'": 3}
    channel.ack_many(held)
    store.reset_group("g", 2)
    monkeypatch.setattr(continuation, "WAIT_S", 30)
    threading.Timer(0.2, subscriber.pop).start()
    assert store.delete_rows("t", "n = 1") == 1
    assert [at.position for at in store.group("g").partitions] == [2]


@pytest.mark.slow
@pytest.mark.parametrize("exists", [False, True])
def test_a_consumer_that_appears_or_seeks_at_the_last_moment_blocks(store, before_swap, exists):
    create(store)
    if exists:
        store.create_subscriber("t", "s", start="latest")
    before_swap(lambda: store.subscriber("s").seek(0) if exists else store.create_subscriber("t", "s", start=0))
    with pytest.raises(jjq.TopicInUse):
        store.delete_rows("t", "n = 1")
    assert numbers(store) == [0, 1, 2, 3]


def test_a_channel_keeps_its_leases_and_its_pause(store, reopen):
    topic, channel = create(store), store.channel("t", "c", create=True, start=2)
    first, second = channel.receive(2)
    topic.pause()
    store.delete_rows("t", "n = 1")
    assert store.topic("t").paused
    store.topic("t").unpause()
    topic.push({"n": 4})
    (other,) = reopen().channel("t", "c").receive(1)  # moves the position beyond the end of the old topic
    other.ack()
    first.ack()
    second.requeue(delay=0)
    topic.push({"n": 5})
    assert taken(delivery.record for delivery in channel.receive(9)) == [(3, 3), (5, 5)]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["subscriber", "channel"])
def test_a_waiting_consumer_gets_the_next_push(store, reopen, kind):
    topic = create(reopen(), partitions=2)
    subscriber, channel = (
        store.create_subscriber("t", "s", start="latest"),
        store.channel("t", "c", create=True, start="latest"),
    )
    take = {
        "subscriber": lambda: subscriber.poll(1, timeout=20)[0],
        "channel": lambda: channel.receive(1, timeout=20)[0].record,
    }
    with ThreadPoolExecutor(1) as pool:
        for n in range(3):
            waiting = pool.submit(take[kind])
            store.delete_rows("t", f"n = {n}")
            topic.push({"n": 10 + n})
            assert waiting.result(10).value == {"n": 10 + n}


def test_a_subscription_gets_no_record_twice(store, topic):
    with store.pubsub(ignore_subscribe_messages=True) as subscription:
        subscription.subscribe("letters")
        topic.push(b"e")
        store.delete_rows("letters", "_offset = 1")
        topic.push(b"f")
        assert [message["data"] for message in itertools.islice(subscription.listen(), 2)] == [b"e", b"f"]


def test_a_subscription_behind_the_removed_row_keeps_its_position(store, topic):
    with store.pubsub(ignore_subscribe_messages=True) as subscription:
        subscription.subscribe("letters")
        topic.push_many([b"e", b"wrong"])
        store.delete_rows("letters", "_offset = 5")
        store.erase_replaced("letters")
        topic.push(b"f")
        assert [message["data"] for message in itertools.islice(subscription.listen(), 2)] == [b"e", b"f"]


@pytest.mark.slow
@pytest.mark.parametrize("corrections", [1, 2])
def test_live_reads_skip_nothing_at_a_row_with_an_earlier_timestamp(store, topic, corrections):
    with store.pubsub(ignore_subscribe_messages=True) as subscription:
        subscription.subscribe("letters")
        behind, past = (store.follow(topic, {0: (offset, 0)}) for offset in (4, 5))
        first, _, _ = map(topic.push, [b"e", b"f", b"g"])
        new = pa.table({"value": [b"new"], "_timestamp": pa.array([first.timestamp], pa.timestamp("us", "UTC"))})
        store.overwrite_topic("letters", new, "value IN ('a', 'new')")
        if corrections == 2:
            store.delete_rows("letters", "value = 'b'")
        assert next(subscription.listen())["data"] == b"e"
        assert next(past)[0].value == b"f"
        assert next(behind)[0].value == b"e"


def test_a_moved_handle_refuses_stale_offsets_in_plans(store):
    topic = create(store)
    store.delete_rows("t", "n = 2")
    topic.push({"n": 4})
    with pytest.raises(jjq.TopicDeleted):
        topic.plan(0, 1, 2)
    for options in ({}, {"on_data_loss": "skip"}, {"where": "n > 0"}):
        assert topic.read(-2, **options).read_all()["n"].to_pylist() == [3, 4]


@pytest.mark.slow
@pytest.mark.parametrize("is_trim", [False, True])
def test_a_load_from_its_own_topic_conflicts_with_a_trim_but_not_with_retention(store, is_trim):
    topic = store.create_topic("t", schema={"n": int}, retention_segments=2, segment_rows=2)
    for n in range(0, 8, 2):
        topic.push_table(pa.table({"n": [n, n + 1]}), writer_id="w", batch_id=n)
    source = Provenance("itself", jjq.ReadPoint.of(topic))
    topic.trim(4) if is_trim else store.maintain()
    with pytest.raises(jjq.CommitConflict) if is_trim else contextlib.nullcontext():
        plan = plan_overwrite(store, topic, Junction(False), source)  # matches nothing
        with store.stage() as stage:
            stage.write(topic, pa.table({"n": [8]}))
            plan.commit(store, stage.finish())
    assert numbers(store) == [4, 5, 6, 7] + [8] * (not is_trim)


@pytest.mark.parametrize("pushed", [4, 8])
def test_a_lazy_load_warns_of_a_matching_append(store, caplog, pushed):
    topic = create(store)
    store.overwrite_topic("t", after(lambda: topic.push({"n": pushed}), 9), "n >= 8")
    assert numbers(store) == [0, 1, 2, 3, pushed, 9]
    assert [entry.levelname for entry in caplog.records if entry.name == "jjq.topic"] == ["WARNING"] * (pushed == 8)


@pytest.mark.slow
def test_revive_finds_records_whose_offsets_have_changed(store):
    create(store)
    channel = store.channel("t", "c", create=True, start=0, max_attempts=1)
    for delivery in channel.receive(4):
        delivery.ack() if delivery.record.offset == 1 else delivery.requeue(delay=0)
    store.delete_rows("t", "n = 2")
    assert channel.revive() == 2
    again = channel.receive(9)
    assert taken(delivery.record for delivery in again) == [(1, 0), (3, 3)]
    for delivery in again:
        delivery.requeue(delay=0)
    with pytest.raises(jjq.TopicInUse):
        store.delete_rows("t.c.dead", "n = 3")
    store.delete_rows("t.c.dead", "n = 3 AND _partition = 0 AND _offset < 3")
    store.delete_rows("t.c.dead", "n = 3")
    assert channel.revive() == 1
    assert taken(delivery.record for delivery in channel.receive(9)) == [(1, 0)]


@pytest.mark.slow
@pytest.mark.embedded
def test_a_pipe_goes_on_after_corrections_of_its_three_topics(store):
    source = store.create_topic("raw")
    source.push_many([*map(json.dumps, rows(0, 1)), "bad"])
    pipe = store.create_pipe("raw", "t")
    with pytest.raises(jjq.TopicInUse):
        store.delete_rows("raw", "_offset = 0")
    store.run_pipes()
    store.delete_rows("t", "n = 1")
    with pytest.raises(jjq.InvalidArgument):
        store.rebuild_pipe(pipe.name)
    for name in ("raw", dead := pipe.dead_letter):
        store.delete_rows(name, "_offset = 0")
    source.push_many(['{"n": 2}', "worse"])
    store.run_pipes()
    assert numbers(store) == [0, 2]
    assert store.topic(dead).read().read_all()["value"].to_pylist() == [b"worse"]
    store.rebuild_pipe(pipe.name, accept_loss=True)
    assert numbers(store) == [1, 2]


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))])
def test_random_corrections_match_a_model(store, before_swap, seed):
    draw, topic = (
        random.Random(seed),
        store.create_topic("t", schema={"n": int}, partitions=2, segment_rows=4, sync="none"),
    )
    subscriber, model, sent, seen = store.create_subscriber("t", "s"), ([], []), [], []

    def push():
        for _ in range(draw.randrange(1, 9)):
            position = topic.push({"n": len(sent)}, partition=draw.randrange(2))
            model[position.partition].append(len(sent))
            sent.append((position.offset, len(sent)))

    for _ in range(5):
        push()
        while records := subscriber.poll(99):
            seen += taken(records)
        subscriber.commit()
        assert sorted(seen) == sorted(sent)
        gone = draw.choices([*model[0], *model[1]], k=3)
        before_swap(push)
        store.delete_rows("t", f"n IN {tuple(gone)}")
        for own in model:
            own[:] = [n for n in own if n not in gone]
        assert numbers(store) == [*model[0], *model[1]]
