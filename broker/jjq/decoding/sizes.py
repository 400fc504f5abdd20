"""Limits a batch by its decoded size. A null takes as much space as a value, so sparse records can grow a hundredfold."""

from collections.abc import Iterable
from functools import cached_property

import pyarrow as pa

from jjq.columns import compute as pc

_OFFSET_BYTES = 4


class DecodedBatchTooLarge(Exception):
    """Only the first `count` values may be decoded together."""

    def __init__(self, count: int) -> None:
        self.count = count


def fixed_bytes(fields: Iterable[pa.Field]) -> tuple[int, int]:
    """Returns the size in bytes of a row of nulls, and the size of the widest item of any list or map in it."""
    row_bytes = item_bytes = 0
    for field in fields:
        kind = field.type
        if pa.types.is_nested(kind):
            child_bytes, nested_item_bytes = fixed_bytes(map(kind.field, range(kind.num_fields)))
            is_struct = pa.types.is_struct(kind)
            row_bytes = row_bytes + (child_bytes if is_struct else _OFFSET_BYTES)
            item_bytes = max(item_bytes, nested_item_bytes, 0 if is_struct else child_bytes)
        else:
            row_bytes += _OFFSET_BYTES if kind in (pa.string(), pa.binary()) else max(kind.bit_width // 8, 1)
    return row_bytes, item_bytes


class SizeLimit:
    def __init__(self, values: pa.Array, max_bytes: int) -> None:
        self._values = values
        self._max_bytes = max_bytes

    @cached_property
    def _object_counts(self) -> pa.Array:
        """An upper bound for the objects in the lists of each JSON value."""
        return pc.count_substring_regex(self._values, r"[\[,]\s*[{n]").fill_null(0).cast(pa.int64())

    def check(self, schema: pa.Schema) -> None:
        """Raises DecodedBatchTooLarge if the values, decoded with this schema, may exceed the byte limit.

        The error's count of values fills only half the limit, so that the schema can still grow.
        """
        (row_bytes, item_bytes) = fixed_bytes(schema)
        count = len(self._values)
        # Try a cheap estimate first, which assumes one list item for every 8 bytes of input.
        if count < 2 or row_bytes * count + item_bytes * self._values.nbytes // 8 <= self._max_bytes:
            return
        sizes = pc.cumulative_sum(
            pc.add(pc.multiply(self._object_counts, item_bytes), row_bytes)
            if item_bytes
            else pa.repeat(row_bytes, count)
        )
        if sizes[-1].as_py() > self._max_bytes:
            raise DecodedBatchTooLarge(max(pc.less_equal(sizes, self._max_bytes // 2).true_count, 1))
