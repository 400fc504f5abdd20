"""Finds the partition values whose rows differ between two tables, in any order of rows and in bounded memory."""

from collections import Counter
from collections.abc import Iterable
from typing import Any

import pyarrow as pa

from jjq.columns.row_bytes import row_hashes
from jjq.store.delta.partition_values import checked_values


def differing_values(column: str, left: Iterable[pa.RecordBatch], right: Iterable[pa.RecordBatch]) -> set[Any]:
    """Return the values of `column` whose rows differ between `left` and `right`, which must have the same schema.

    Rows are compared by their number and the sum of their hashes, which wraps around at 64 bits.
    """
    counts: Counter[Any] = Counter()
    sums: Counter[Any] = Counter()
    for sign, batches in ((1, left), (-1, right)):
        for rows in batches:
            checked_values(column, rows[column])
            other_columns = rows.drop_columns([column])
            hashes = row_hashes(other_columns) if other_columns.num_columns else pa.repeat(0, len(rows))
            groups = pa.table({"value": rows[column], "hash": hashes}).group_by("value", use_threads=False)
            for group in groups.aggregate([("hash", "sum"), ("hash", "count")]).to_pylist():
                counts[group["value"]] += sign * group["hash_count"]
                sums[group["value"]] += sign * group["hash_sum"]
    return {value for value, count in counts.items() if count or sums[value] % (1 << 64)}
