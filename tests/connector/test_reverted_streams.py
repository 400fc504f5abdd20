"""A stream stops at a revert, and goes on if the user follows the error's advice."""

import pytest

import jjq
from tests.support import readers
from tests.support.skipping_streams import drain, push, skipping, topic

__all__ = ["topic"]


def plain(store, **options):
    return readers.stream(store, startingOffsets="earliest", **options)


MISTAKES = {
    "overwrite": lambda store: store.overwrite_topic("t", [{"id": 9}]),
    "delete": lambda store: store.delete_rows("t", "id = 2"),
    "load": lambda store: store.overwrite_topic("t", [{"id": 9}], "id = 9"),
}


@pytest.mark.slow
@pytest.mark.parametrize("mistake", MISTAKES)
def test_stream_without_a_key_continues_with_the_option_and_its_checkpoint(store, topic, mistake):
    checkpoint, ids = drain(plain(store))
    assert ids == [1, 2]
    push(store, 3)
    MISTAKES[mistake](store)
    store.revert_topic("t")
    push(store, 4)
    with pytest.raises(jjq.DataLoss, match="skipChangeCommits and the same checkpoint") as stopped:
        drain(plain(store), checkpoint)
    assert "startingOffsets" not in stopped.value.message
    checkpoint, ids = drain(skipping(store), checkpoint)
    assert ids == ([3, 4, 9] if mistake == "load" else [3, 4])  # a stream gets the appends that a revert has undone
    push(store, 5)
    assert drain(skipping(store), checkpoint)[1] == [5]


def test_stream_that_has_caught_up_needs_no_replaced_topic(store, topic):
    checkpoint, _ = drain(plain(store))
    MISTAKES["overwrite"](store)
    store.revert_topic("t")
    store.erase_replaced("t")
    push(store, 3)
    assert drain(skipping(store), checkpoint)[1] == [3]


@pytest.mark.slow
@pytest.mark.parametrize("batch_rows", [1, 10])
@pytest.mark.parametrize("mistake", ["overwrite", "delete"])
def test_unread_records_come_from_the_copy_if_the_replaced_topics_are_gone(store, topic, mistake, batch_rows):
    checkpoint, _ = drain(plain(store))
    for ids in ([3, 4, 5], [6, 7]):
        push(store, *ids)
        MISTAKES[mistake](store)
        store.revert_topic("t")
    push(store, 8)
    store.erase_replaced("t")
    checkpoint, ids = drain(skipping(store, maxOffsetsPerTrigger=batch_rows), checkpoint)
    assert ids == [3, 4, 5, 6, 7, 8]
    push(store, 9)
    assert drain(skipping(store), checkpoint)[1] == [9]


def revert_with_unread_records(store):
    """Return a checkpoint after IDs 1 and 2. IDs 3 and 4 precede a reverted overwrite, and 5 and 6 follow it."""
    checkpoint, _ = drain(plain(store))
    push(store, 3, 4)
    MISTAKES["overwrite"](store)
    store.revert_topic("t")
    push(store, 5, 6)
    return checkpoint


@pytest.mark.slow
@pytest.mark.sampled(6)
@pytest.mark.parametrize("batch_rows", [1, 10])
@pytest.mark.parametrize(("deleted_ids", "expected"), [([1], [3, 4, 5, 6, 7]), ([1, 6], [3, 4, 5, 7])], ids=str)
def test_unread_records_come_from_a_corrected_copy(store, topic, deleted_ids, expected, batch_rows):
    checkpoint = revert_with_unread_records(store)
    for number in deleted_ids:
        store.delete_rows("t", f"id = {number}")
    push(store, 7)
    store.erase_replaced("t")
    checkpoint, ids = drain(skipping(store, maxOffsetsPerTrigger=batch_rows), checkpoint)
    assert ids == expected
    push(store, 8)
    assert drain(skipping(store), checkpoint)[1] == [8]


def test_position_among_the_deleted_rows_of_a_copy_is_reported(store, topic):
    checkpoint = revert_with_unread_records(store)
    store.delete_rows("t", "id IN (2, 6)")  # both are in partition 0
    store.erase_replaced("t")
    with pytest.raises(jjq.DataLoss):
        drain(skipping(store), checkpoint)


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["trim", "append to the mistake"])
def test_unread_records_that_the_copy_lacks_are_reported(store, topic, loss):
    checkpoint, _ = drain(plain(store))
    push(store, 3, 4)
    if loss == "trim":
        store.topic("t").trim("latest")
    MISTAKES["overwrite"](store)
    if loss != "trim":
        push(store, 5)
    store.revert_topic("t", force=True)
    store.erase_replaced("t")
    with pytest.raises(jjq.DataLoss):
        drain(skipping(store), checkpoint)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"latestByKey": False}, {"readChangeFeed": True}], ids=["records", "feed"])
def test_keyed_stream_needs_a_new_checkpoint_and_target(store, options):
    store.create_topic("t", schema={"id": int}, key="id").push_many([{"id": 1}, {"id": 2}])
    checkpoint, _ = drain(plain(store, **options))
    store.swap_topic(store.draft_topic("t", mode="overwrite"))
    store.revert_topic("t").push({"id": 3})
    with pytest.raises(jjq.DataLoss, match="new checkpoint and target") as stopped:
        drain(plain(store, **options), checkpoint)
    assert "skipChangeCommits" not in stopped.value.message
    assert drain(plain(store, **options))[1] == [1, 2, 3]
