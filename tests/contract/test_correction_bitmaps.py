"""A correction of a topic without a key stores the offsets that it removed and updated."""

import random

import pyarrow as pa
import pytest

import jjq
from jjq.format import changed_offsets as block_format
from jjq.format.changed_offsets import removed_later_counts
from jjq.plans import changed_slices, tally
from tests.support.bitmaps import changed_offsets, stored_block_count
from tests.support.continued_topics import before_swap, create, numbers, rows
from tests.support.dated_rows import create_days, dated
from tests.support.kept_segments import add_segment
from tests.support.kept_segments import start as start_edits

__all__ = ["before_swap"]


@pytest.fixture
def store(reopen):
    return reopen(maintenance=False)


def values_by_position(topic):
    table = topic.read(metadata=["_partition", "_offset"]).read_all()
    return {(row["_partition"], row["_offset"]): row["n"] for row in table.to_pylist()}


def postimages(topic):
    """Finds the new values of the updated rows, in the order of their old offsets."""
    values, ranges = values_by_position(topic), topic.changed_ranges()
    images = []
    for block, removed_later in zip(topic.changed_blocks(ranges), removed_later_counts(ranges), strict=True):
        offsets = pa.arange(*block.range.successor_bounds(removed_later)).filter(block.successor_mask())
        images += [values[block.range.partition, offset] for offset in offsets.to_pylist()]
    return images


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_generated_corrections_agree_with_a_model(store, monkeypatch, before_swap, seed):
    monkeypatch.setattr(block_format, "MAX_BLOCK_OFFSETS", 7)
    monkeypatch.setattr(changed_slices, "_SEARCH_ROWS", 20)
    monkeypatch.setattr(tally, "_REQUEST_BYTES", 500)
    draw = random.Random(seed)
    store.create_topic("t", schema={"n": int}, partitions=3, sync="none")
    for first in range(0, 120, 20):
        add_segment(store, pa.table({"n": range(first, first + 20)}), partition=draw.randrange(3))
    store.topic("t").trim({0: min(3, store.topic("t").offsets()[0].end)})
    for step, kind in enumerate(draw.sample(["delete", "overwrite", "edit", "edit"], 4), 1):
        old_values = values_by_position(store.topic("t"))
        chosen = sorted(draw.sample(sorted(old_values), draw.choice([1, 5, len(old_values) // 2])))
        where = f"n IN ({', '.join(str(old_values[position]) for position in chosen)})"
        new_values = dict.fromkeys(chosen)
        before_swap(lambda step=step: store.topic("t").push({"n": -step}, partition=draw.randrange(3)))
        if kind == "delete":
            store.delete_rows("t", where)
        elif kind == "overwrite":
            store.overwrite_topic("t", rows(old_values[chosen[0]]), where)
        else:
            new_values = {position: draw.choice([None, step * 1000 + i]) for i, position in enumerate(chosen)}
            start_edits(store, [(*position, value) for position, value in new_values.items()], [step * 100_000])()
        removed = [position for position in chosen if new_values[position] is None]
        updated = [position for position in chosen if new_values[position] is not None]
        assert changed_offsets(store.topic("t")) == (removed, updated)
        assert postimages(store.topic("t")) == [new_values[position] for position in updated]


def test_blocks_end_with_their_segments(store):
    store.create_topic("t", schema={"n": int})
    for first in (0, 10, 20):
        add_segment(store, pa.table({"n": range(first, first + 10)}))
    store.delete_rows("t", "n IN (2, 9, 10, 11)")
    topic = store.topic("t")
    ranges = topic.changed_ranges()
    assert ranges == [(0, 2, 10, 2, 0), (0, 10, 12, 2, 0)]
    assert [block.range for block in topic.changed_blocks(ranges[::-1])] == ranges[::-1]
    assert topic.changed_blocks([]) == []


def test_repeated_correction_has_the_offsets_of_the_topic_that_it_replaces(store, before_swap):
    create(store)
    before_swap(lambda: store.delete_rows("t", "n = 3"))
    store.overwrite_topic("t", rows(1), "n = 1")
    assert numbers(store) == [0, 2, 1]
    assert changed_offsets(store.topic("t")) == ([(0, 2)], [])


@pytest.mark.slow
@pytest.mark.parametrize(("n", "removed"), [(10, [(0, 0)]), (11, [])])
def test_overwrite_with_dated_rows_has_bitmaps_even_if_it_removes_nothing(store, n, removed):
    create_days(store, {10: 1, 20: 2})
    old_id = store.topic("t").id
    topic = store.overwrite_topic("t", dated({n: 1}), f"n = {n}")
    assert topic.id != old_id
    assert changed_offsets(topic) == (removed, [])


def test_new_topic_replacement_and_revert_have_none(store):
    assert create(store).changed_ranges() is None
    store.delete_rows("t", "n = 1")
    assert store.overwrite_topic("t", rows(7)).changed_ranges() is None
    assert store.revert_topic("t").changed_ranges() is None


def test_compacted_topic_has_none(store):
    store.create_topic("t", schema={"n": int}, cleanup_policy="compact").push_many(rows(0, 1), keys=["a", "b"])
    store.delete_rows("t", "n = 0")
    assert store.topic("t").changed_ranges() is None


def test_bitmaps_outlive_later_corrections_alterations_and_a_rename(store):
    create(store)
    store.delete_rows("t", "n = 1")
    first_id = store.topic("t").id
    store.delete_rows("t", "n = 2")
    store.alter_topic("t", partitions=2, add_columns={"m": int})
    topic = store.rename_topic("t", "u")
    assert changed_offsets(topic) == ([(0, 2)], [])
    assert changed_offsets(topic.pinned(first_id)) == ([(0, 1)], [])


def test_bitmaps_go_with_the_replaced_topic(store):
    create(store)
    store.delete_rows("t", "n = 1")
    topic = store.topic("t")
    ranges = topic.changed_ranges()
    store.erase_replaced("t")
    assert topic.changed_ranges() is None
    with pytest.raises(jjq.DataLoss) as caught:
        topic.changed_blocks(ranges)
    assert (caught.value.topic, caught.value.asked, caught.value.lost) == ("t", 1, 1)


@pytest.mark.embedded
def test_bitmaps_go_with_a_failed_draft(store, before_swap):
    topic = create(store)
    counts = {}

    def count_and_alter():
        (draft,) = topic.describe()["drafts"]
        counts[draft["id"]] = stored_block_count(store, draft["id"])
        store.alter_topic("t", add_columns={"m": int})

    before_swap(count_and_alter)
    with pytest.raises(jjq.CommitConflict):
        store.delete_rows("t", "n = 1")
    assert [(count, stored_block_count(store, draft_id)) for draft_id, count in counts.items()] == [(1, 0)]


@pytest.mark.parametrize(
    "spoil",
    [
        pytest.param(lambda blocks: (len(blocks) + 1, blocks), id="missing"),
        pytest.param(lambda blocks: (0, []), id="fewer removals"),
        pytest.param(lambda blocks: (2, [*blocks, updating_block(1, 2)]), id="overlapping"),
        pytest.param(lambda blocks: (2, [*blocks, updating_block(4)]), id="beyond the end"),
    ],
)
def test_swap_refuses_bitmaps_that_disagree_with_the_copy(store, monkeypatch, spoil):
    create(store)
    begin_copy = jjq.Topic.begin_copy
    monkeypatch.setattr(jjq.Topic, "begin_copy", lambda *args: begin_copy(*args[:4], *spoil(args[5])))
    with pytest.raises(jjq.InvalidArgument):
        store.delete_rows("t", "n = 2")
    assert numbers(store) == [0, 1, 2, 3]


def updating_block(*offsets):
    return block_format.ChangedBlock.of(0, pa.array(offsets), pa.repeat(False, len(offsets)))
