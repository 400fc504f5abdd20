"""The rows that replace all of a topic's follow its old end, so no saved offset skips a record."""

import json
import time
from datetime import UTC, datetime

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from jjq.engine.pipes.runner import PipeRunner
from jjq.engine.swaps import swap as swapping
from tests.support.continued_topics import create, numbers, rows, stored
from tests.support.old_settings import allowing_keyed_retention
from tests.support.stores import assert_intact


def swap(store, **definition):
    draft = store.draft_topic("t", schema={"n": int}, **definition)
    draft.push_many(rows(7, 8))
    return store.swap_topic(draft)


REPLACEMENTS = {
    "overwrite": (lambda store: store.overwrite_topic("t", rows(7, 8)), 4, [7, 8]),
    "delete": (lambda store: store.delete_rows("t", "true"), 4, []),
    "swap": (swap, 4, [7, 8]),
    "restore": (lambda store: store.restore_topic("t", {0: 2}), 4, [0, 1]),
    "revert": (lambda store: (swap(store), store.revert_topic("t")), 6, [0, 1, 2, 3]),
    "two reverts": (lambda store: (swap(store), store.revert_topic("t"), store.revert_topic("t")), 10, [7, 8]),
    "reverted delete": (lambda store: (store.delete_rows("t", "n = 2"), store.revert_topic("t")), 4, [0, 1, 2, 3]),
}


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("kind", REPLACEMENTS)
def test_every_earlier_offset_gives_the_new_rows_and_later_pushes(store, kind):
    create(store)
    replace, start, expected = REPLACEMENTS[kind]
    replace(store)
    version = (topic := store.topic("t")).versions()[0].version
    topic.push_many(rows(20, 21))
    assert stored(store) == list(enumerate([*expected, 20, 21], start))
    assert topic.read(version=version).read_all()["n"].to_pylist() == expected
    store.delete_rows("t", "n = 20")
    for offset in range(start + 1):
        assert store.topic("t").read(offset).read_all()["n"].to_pylist() == [*expected, 21]


def test_a_replacement_can_be_restored_to_a_time(store):
    create(store)
    topic, then = swap(store, partitions=2), datetime.now(UTC)
    topic.push_many(rows(9))
    store.restore_topic("t", then)
    assert numbers(store) == [7, 8]


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"history": "1h"}])
def test_a_keyed_replacement_is_a_complete_table(store, settings):
    create(store, key="n")
    topic = swap(store, key="n", **settings)
    store.maintain()
    assert stored(store) == [(4, 7), (5, 8)]
    assert topic.table()["n"].to_pylist() == topic.change_feed().read_all()["n"].to_pylist() == [7, 8]
    assert topic.get_many([0, 7])["n"].to_pylist() == [7]
    assert store.revert_topic("t").table()["n"].to_pylist() == [0, 1, 2, 3]


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("kind", ["overwrite", "delete"])
def test_a_rebuilt_catalog_keeps_the_first_offset(directory, backend, kind):
    replace, start, expected = REPLACEMENTS[kind]
    with jjq.open(directory, maintenance=False) as store:
        create(store)
        replace(store)
    for path in directory.glob("catalog*"):
        path.unlink()
    recovery.repair(directory)
    with jjq.open(directory, maintenance=False) as store:
        store.topic("t").push_many(rows(20))
        assert stored(store) == list(enumerate([*expected, 20], start))
        assert_intact(store)


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("key", [None, "n"])
def test_a_rebuilt_table_follows_the_old_end(store, key):
    store.create_topic("raw").push(b"old")
    (draft := store.draft_topic("raw")).push_many([*map(json.dumps, rows(0, 1)), "no JSON"])
    store.swap_topic(draft)
    store.create_pipe("raw", "t", name="p", key=key, dead_letter="dead", on_error="dead_letter")
    store.run_pipes()
    for start in (2, 4):
        store.rebuild_pipe("p")
        store.run_pipes()
        assert stored(store) == [(start, 0), (start + 1, 1)]
        assert store.topic("dead").read().read_all()["_offset"].to_pylist() == [start // 2]


def piped(store, **settings):
    """Returns a function that gives the pipe's source a row and a dead letter."""
    raw = store.create_topic("raw")
    store.create_pipe("raw", "t", name="p", dead_letter="dead", on_error="dead_letter", **settings)
    return lambda n: raw.push_many([json.dumps({"n": n}), f"no JSON {n}"])


@pytest.fixture
def before_swaps(monkeypatch):
    """Each function in this list runs before one attempt to swap."""
    pending, run = [], swapping.swap

    def run_later(*arguments, **options):
        if pending:
            pending.pop(0)()
        run(*arguments, **options)

    monkeypatch.setattr(swapping, "swap", run_later)
    return pending


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("key", [None, "n"])
def test_a_rebuilt_table_follows_rows_that_came_during_the_rebuild(store, before_swaps, key):
    (push := piped(store, key=key))(0)
    store.run_pipes()
    old_pipe = PipeRunner(store.backend.context, lambda pipe: not pipe.rebuild)
    before_swaps.append(old_pipe.catch_up)
    store.rebuild_pipe("p", wait=False)
    for n in (1, 2):
        push(n)
        store.run_pipes()
    assert store.pipe("p").rebuilt
    for name, column, expected in ("t", "n", [0, 1, 2]), ("dead", "value", [b"no JSON %d" % n for n in range(3)]):
        old_end = store.topic(name).describe()["replaced"]["records"]
        assert store.topic(name).read(old_end).read_all()[column].to_pylist() == expected
    assert [found["kind"] for found in store.stats()["hidden"]] == ["replaced"] * 2
    store.rebuild_pipe("p")
    assert numbers(store) == [0, 1, 2]


@pytest.mark.slow
@pytest.mark.embedded
def test_a_rebuild_finishes_beside_another_writer_of_its_table(store, before_swaps):
    piped(store)(0)
    store.run_pipes()
    old = store.topic("t")
    pushed = []
    before_swaps += [lambda: pushed.append(old.push({"n": 9}))] * 10
    store.rebuild_pipe("p", accept_loss=True)
    assert store.topic("t").read(pushed[-1].offset + 1).read_all()["n"].to_pylist() == [0]


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("name", ["raw", "t"])
def test_a_deleted_pipe_continues_after_a_revert_of_its_source_or_table(store, name):
    (push := piped(store))(0)
    store.run_pipes()
    store.rebuild_pipe("p")
    push(1)
    store.run_pipes()
    store.delete_pipe("p")
    push(2)
    if name == "raw":
        store.overwrite_topic("raw", [b"wrong"])
    store.revert_topic(name, force=True)
    store.create_pipe("raw", "t", on_error="dead_letter")
    store.run_pipes()
    assert numbers(store) == [0, 1, 2]
    if name == "raw":
        with pytest.raises(jjq.InvalidArgument):
            store.delete_rows("raw", "_offset = 0")  # the first row's `_source_offset`


@pytest.mark.slow
@pytest.mark.embedded
def test_a_pipe_continues_if_its_position_was_in_the_base_of_a_reverted_source(store, monkeypatch):
    raw = store.create_topic("raw", cleanup_policy="compact", history="1h")
    raw.push_many(list(map(json.dumps, rows(0, 1))), keys=["a", "b"])
    store.create_pipe("raw", "t")
    store.run_pipes()
    store.delete_pipe("t")
    raw.push_many(list(map(json.dumps, rows(2, 3, 4))), keys=["c"] * 3)
    for _ in range(3):
        monkeypatch.setattr(time, "time_ns", lambda clock=time.time_ns: clock() + 3 * 3600 * 10**9)
        store.maintain()
    store.swap_topic(store.draft_topic("raw"))
    store.revert_topic("raw")
    store.create_pipe("raw", "t")
    assert (store.run_pipes()[0].state, numbers(store)) == ("running", [0, 1, 4])


@pytest.mark.slow
@pytest.mark.embedded
def test_a_deleted_pipe_blocks_no_correction_once_its_table_is_deleted(store):
    (push := piped(store))(0)
    store.run_pipes()
    store.delete_pipe("p")
    push(1)
    with pytest.raises(jjq.TopicInUse):
        store.delete_rows("raw", "_offset IN (0, 3)")
    store.delete_topic("t")
    assert store.delete_rows("raw", "_offset IN (0, 3)") == 2


@pytest.mark.slow
def test_a_reverted_topic_recognises_its_own_batches_but_not_the_undone_ones(store):
    def write(writer):
        store.topic("t").push_table(pa.table({"n": [4]}), writer_id=writer, batch_id=0)

    create(store)
    write("kept")
    swap(store)
    write("undone")
    store.revert_topic("t", force=True)
    store.delete_rows("t", "n = 0")
    write("kept")
    with pytest.raises(jjq.WriterConflict):
        write("undone")
    assert numbers(store) == [1, 2, 3, 4]


def test_a_dead_letter_is_revived_in_a_reverted_topic(store):
    create(store)
    with store.channel("t", "c", create=True) as channel:
        channel.receive(4)[2].reject()
    store.delete_channel("t", "c")
    swap(store)
    store.revert_topic("t")
    with store.channel("t", "c", create=True, start="latest") as channel:
        assert channel.revive() == 1
        assert [job.record.value for job in channel.receive(4)] == rows(2)


@pytest.mark.embedded
@pytest.mark.slow
def test_a_rebuild_of_a_reverted_table_needs_accept_loss_once_to_undo_a_redaction(store):
    store.create_topic("raw").push('{"n": 0}', key="secret")
    store.create_pipe("raw", "t")
    store.run_pipes()
    store.delete_pipe("t")
    store.redact("t", "n = 0", columns=["_key"])
    swap(store)
    store.revert_topic("t")
    store.create_pipe("raw", "t", start="latest")
    with pytest.raises(jjq.InvalidArgument):
        store.rebuild_pipe("t")
    store.rebuild_pipe("t", accept_loss=True)
    store.rebuild_pipe("t")
    assert numbers(store) == [0]


@pytest.mark.slow
@pytest.mark.parametrize("is_revert", [False, True])
def test_a_partition_that_a_replacement_brings_back_follows_its_old_end(store, is_revert):
    topic = create(store, partitions=2)
    topic.push_many(rows(4, 5), partition=1)
    swap(store, partitions=1)
    if not is_revert:
        store.delete_rows("t", "n = 7")
    topic = store.revert_topic("t") if is_revert else swap(store, partitions=2)
    assert topic.offsets()[1].start == 2


def test_a_partition_that_a_draft_gains_follows_its_old_end(store):
    create(store, partitions=2).push_many(rows(4, 5), partition=1)
    draft = store.draft_topic("t", schema={"n": int})
    store.alter_topic(draft.name, partitions=2).push({"n": 7}, partition=1)
    assert store.swap_topic(draft).read({1: 2}, partitions=[1]).read_all()["n"].to_pylist() == [7]
    assert "drafts" not in store.topic("t").describe()


def test_an_empty_replacement_warns_of_no_lost_column(store, caplog):
    create(store)
    store.alter_topic("t", add_columns={"note": str})
    store.swap_topic(store.draft_topic("t", mode="overwrite"))
    assert [record for record in caplog.records if record.levelname == "WARNING"] == []


def test_only_a_replacement_brings_back_a_partition_that_has_had_records(store):
    create(store, partitions=3).push_many(rows(4), partition=2)
    swap(store, partitions=1)
    topic = store.alter_topic("t", partitions=2)
    with pytest.raises(jjq.InvalidArgument) as raised:
        store.alter_topic("t", partitions=4, comment="wide")
    assert raised.value.details["removed_partitions"] == [2]
    assert (store.topic("t").partitions, store.topic("t").config) == (2, topic.config)

    draft = store.draft_topic("t", mode="overwrite", partitions=4)
    draft.push_table(topic.read().read_all(), partition=0)
    assert store.swap_topic(draft).push({"n": 9}, partition=2).offset == 1
    assert numbers(store) == [7, 8, 9]
    assert store.alter_topic("t", partitions=5).partitions == 5


def test_a_revert_brings_back_settings_but_keeps_a_raised_retention(store):
    topic = store.create_topic("t", retention="1h")
    topic.push(b"x" * 5000)
    store.overwrite_topic("t", [b"a"])
    store.alter_topic("t", max_record_bytes=1024, retention="2h")
    reverted = store.revert_topic("t")
    assert reverted.config == topic.config.changed({"retention": "2h"})
    assert reverted.read().read_all()["value"].to_pylist() == [b"x" * 5000]


def test_a_reverted_table_still_reports_that_keys_are_missing(store):
    with allowing_keyed_retention():
        topic = create(store, key="n", segment_rows=1, retention_segments=1)
    for n in (4, 5, 6):
        topic.push({"n": n})
    store.maintain()
    remaining = topic.table(on_data_loss="skip")
    assert 0 < len(remaining) < 7
    swap(store, key="n")
    reverted = store.revert_topic("t")
    assert reverted.table(on_data_loss="skip") == remaining
    with pytest.raises(jjq.DataLoss):
        reverted.table()
