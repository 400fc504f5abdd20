"""Spark's reads of a topic whose offsets continue after a correction or replacement."""

import json

import pytest

from tests.support import readers
from tests.support.skipping_streams import drain, ids, push, topic

__all__ = ["topic"]

pytestmark = pytest.mark.usefixtures("topic")
CHANGES = {
    "delete": lambda store: store.delete_rows("t", "id IN (1, 2)"),
    "overwrite": lambda store: store.overwrite_topic("t", []),
}


@pytest.mark.parametrize("change", CHANGES)
def test_saved_offsets_get_every_later_record(store, change):
    saved_offsets = json.dumps({"t": {bounds.partition: bounds.end for bounds in store.topic("t").offsets()}})
    CHANGES[change](store)
    push(store, 3, 4, 5)

    reader = readers.batch(store, startingOffsets=saved_offsets)
    assert ids(readers.rows(reader, reader.partitions())) == [3, 4, 5]
    assert drain(readers.stream(store, startingOffsets=saved_offsets))[1] == [3, 4, 5]


@pytest.mark.parametrize("is_feed", [False, True])
@pytest.mark.parametrize("change", CHANGES)
def test_restarted_stream_does_not_take_a_start_above_zero_for_an_emptying(store, caplog, change, is_feed):
    CHANGES[change](store)
    options = {"readChangeFeed": is_feed}
    reader = readers.stream(store, **options)
    idle_end, _ = readers.advance(reader, reader.initialOffset())
    reader = readers.stream(store, **options)
    push(store, 3)
    end, first_ids = drain(reader, idle_end)
    push(store, 4)

    assert first_ids + drain(reader, end)[1] == [3, 4]
    assert not caplog.records
