"""Builds the images of each key's row before and after each change in consecutive records."""

from collections.abc import Iterator

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.columns.schema import METADATA_TYPES
from jjq.scans.change_feed import CHANGE_TYPE, INSERT

_PREIMAGE = "update_preimage"


def running_winners(slots: pa.Array, sequence: pa.Array, order: pa.Array) -> pa.Array:
    """Returns, for each record in `order`, whether no earlier one of its key has a higher sequence value.

    `slots` numbers the records' keys, and `order` is a stable sort by those.
    """
    # Every score of a key exceeds the scores of the keys before it, so one running maximum serves all keys.
    ranks = pc.rank(sequence, tiebreaker="dense").cast(pa.int64())
    scores = pc.add(pc.multiply(slots, len(slots)), ranks).take(order)
    return pc.equal(scores, pc.cumulative_max(scores))


def build_images(
    rows: pa.RecordBatch, first_change: int, key_column: str, sequence_by: str | None, schema: pa.Schema
) -> pa.RecordBatch:
    """Returns the change feed of `rows[first_change:]`: each key's row before and after each change.

    The rows before `first_change` are the earlier records of the same keys, oldest first.
    """
    slots = rows[key_column].dictionary_encode().indices.cast(pa.int64())
    order = pc.array_sort_indices(slots).cast(pa.int64())  # stable, so each key's records stay in order
    if sequence_by is not None:
        order = order.filter(running_winners(slots, rows[sequence_by], order))
    previous_rows = pa.concat_arrays([pa.nulls(1, pa.int64()), order[:-1]])
    is_change = pc.greater_equal(order, first_change)
    is_row = pc.invert(rows[DELETED])
    order = order.filter(is_change)
    previous_rows = previous_rows.filter(is_change)
    follows_same_key = pc.equal(slots.take(order), slots.take(previous_rows))
    had_row = pc.and_(follows_same_key, is_row.take(previous_rows)).fill_null(False)
    has_row = is_row.take(order)
    names = ["change", "values", "type"]
    preimages = pa.record_batch([order, previous_rows, pc.if_else(has_row, _PREIMAGE, "delete")], names).filter(had_row)
    postimages = pa.record_batch([order, order, pc.if_else(had_row, "update_postimage", INSERT)], names).filter(has_row)
    change, values, types = pa.concat_batches([preimages, postimages]).sort_by("change").columns
    columns = [
        types if name == CHANGE_TYPE else rows[name].take(change if name in (*METADATA_TYPES, DELETED) else values)
        for name in schema.names
    ]
    return pa.RecordBatch.from_arrays(columns, schema=schema)


def split_into_batches(feed: pa.RecordBatch, target_bytes: int) -> Iterator[pa.RecordBatch]:
    """Splits a feed into batches of about `target_bytes`.

    The two images of an update stay together, so that a read can resume after the last offset of a batch.
    """
    step = max(1, len(feed) * target_bytes // max(1, feed.nbytes))
    while len(feed) > step:
        would_split_update = feed[CHANGE_TYPE][step - 1].as_py() == _PREIMAGE
        count = step + would_split_update
        yield feed[:count]
        feed = feed[count:]
    yield feed
