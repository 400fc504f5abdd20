"""Tells by their content which records of a topic without a key are in its copy.

A broker's timestamp identifies a push, even after an update. A producer's may repeat, so then all columns count. Even
whole rows may repeat: if the copy has two equal rows, they stand for the topic's first two.
"""

from collections.abc import Iterable

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.row_bytes import row_hashes
from jjq.store.delta.file_writer import chunks
from jjq.store.delta.source import ExportSource, RangesByPartition
from jjq.store.delta.table import ExportTable

_HASH_BYTES = 8 << 20  # compared at a time
_HASH_SCHEMA = pa.schema({"_partition": pa.int32(), "_offset": pa.int64(), "hash": pa.int64()})


class CopiedRows:
    """Compares one range of each partition with the copy.

    `missing_records` has the partition and offset of each record that the copy lacks.
    """

    def __init__(self, table: ExportTable, source: ExportSource, ranges: RangesByPartition) -> None:
        """Find the records in `ranges` that the copy lacks, by comparing hashes.

        A broker's timestamp and the partition identify a push. A producer's timestamps may repeat, so all shared
        columns are compared then.
        """
        self.may_repeat = source.topic.config.timestamps == "producer"
        names = ["_partition", "_timestamp"]
        if self.may_repeat:
            names = [name for name in source.schema.names if name in table.schema.names and name != "_offset"]
        self._compared_columns = source.layout.select(names)
        records = self._hash_records(source, ranges).sort_by([("hash", "ascending"), ("_offset", "ascending")])
        hashes = records["hash"].combine_chunks()
        copies = _count_occurrences(hashes, table.rows(self._compared_columns, table.files()))
        if self.may_repeat:
            # Equal records are matched to the copy's rows in order, so each earlier one uses up a row.
            copies = pc.subtract(copies, self._count_earlier_equals(source, ranges, hashes))
        is_copied = pc.greater(copies, 0)
        self._copied_hashes = hashes.filter(is_copied)
        self.missing_records = records.filter(pc.invert(is_copied))

    def equal_any(self, source: ExportSource, ranges: RangesByPartition) -> bool:
        """Return whether a record that counts as copied equals one of these records."""
        counts = _count_occurrences(self._copied_hashes, source.rows_within(self._compared_columns, ranges))
        return bool(pc.sum(counts).as_py())

    def _hash_records(self, source: ExportSource, ranges: RangesByPartition) -> pa.Table:
        batches = []
        for rows in source.rows_within(self._compared_columns.append(_HASH_SCHEMA.field("_offset")), ranges):
            hashes = row_hashes(rows.select(self._compared_columns.names))
            batches.append(pa.record_batch([rows["_partition"], rows["_offset"], hashes], schema=_HASH_SCHEMA))
        return pa.Table.from_batches(batches, _HASH_SCHEMA)

    def _count_earlier_equals(
        self, source: ExportSource, ranges: RangesByPartition, sorted_hashes: pa.Array
    ) -> pa.Array:
        """Return for each record in the ranges how many equal ones precede it in its partition."""
        ranks = pc.subtract(pa.arange(0, len(sorted_hashes)), pc.index_in(sorted_hashes, sorted_hashes))
        prefixes = {partition: [range(offsets.start)] for partition, (offsets,) in ranges.items() if offsets.start}
        if not prefixes:
            return ranks
        return pc.add(ranks, _count_occurrences(sorted_hashes, source.rows_within(self._compared_columns, prefixes)))


def _count_occurrences(hashes: pa.Array, batches: Iterable[pa.RecordBatch]) -> pa.Array:
    """Return for each hash how many of the rows have it."""
    totals = pa.repeat(0, len(hashes))
    hash_batches = (pa.record_batch({"hash": row_hashes(rows)}) for rows in batches)
    for chunk in chunks(hash_batches, _HASH_BYTES):
        values, counts = chunk["hash"].value_counts().flatten()
        totals = pc.add(totals, counts.take(pc.index_in(hashes, values)).fill_null(0))
    return totals
