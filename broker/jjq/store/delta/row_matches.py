"""Finds the rows that a copy must lose, and reads the other rows of their files."""

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.loading.delta_files import DataFile
from jjq.loading.delta_folder import read_ahead
from jjq.store.delta.file_writer import chunks
from jjq.store.delta.source import Batches
from jjq.store.delta.table import ExportTable

type RowTest = Callable[[pa.RecordBatch], pa.Array]
type Matches = dict[DataFile, pa.BooleanArray]  # for each file with a matching row, whether each of its rows matches
_TESTED_BYTES = 8 << 20


def find_matches(
    table: ExportTable,
    files: Sequence[DataFile],
    columns: pa.Schema,
    test: RowTest,
    *,
    group_rows: int = 1,
    limit: float = math.inf,
) -> Matches:
    """Return a mask of the rows that pass `test` for each file that has any. Stop once `limit` rows have matched.

    A test can be costly to start, so small files are tested together, in groups of at least `group_rows` rows.
    """
    matches: Matches = {}
    test_group = partial(_test_group, table, columns, test)
    with contextlib.closing(read_ahead(test_group, _group_files(files, group_rows))) as matches_by_group:
        for group_matches in matches_by_group:
            matches |= group_matches
            limit -= count_matches(group_matches)
            if limit <= 0:
                break
    return matches


def count_matches(matches: Matches) -> int:
    return sum(mask.true_count for mask in matches.values())


def read_other_rows(table: ExportTable, schema: pa.Schema, matches: Matches) -> Batches:
    """Yield the rows of these files that do not match, oldest first."""
    files = [file for file in table.files() if file in matches and matches[file].false_count]
    rows_read = dict.fromkeys(files, 0)
    for file, rows in table.rows_by_file(schema, files):
        mask = matches[file].slice(rows_read[file], len(rows))
        rows_read[file] += len(rows)
        yield rows.filter(pc.invert(mask))


def _group_files(files: Sequence[DataFile], group_rows: int) -> Iterator[list[DataFile]]:
    """Yield consecutive groups of files. Each but the last has at least `group_rows` rows."""
    group = []
    row_count = 0
    for file in files:
        group.append(file)
        row_count += file.rows or 1
        if row_count >= group_rows:
            yield group
            group = []
            row_count = 0
    if group:
        yield group


def _test_group(table: ExportTable, columns: pa.Schema, test: RowTest, files: Sequence[DataFile]) -> Matches:
    """Test the rows of several files together, and return the mask of each file that has a match."""
    row_counts = dict.fromkeys(files, 0)

    def read_and_count() -> Batches:
        for file, rows in table.rows_by_file(columns, files):
            row_counts[file] += len(rows)
            yield rows

    masks = [pa.array([], pa.bool_())]
    for chunk in chunks(read_and_count(), _TESTED_BYTES):
        masks += map(test, chunk.combine_chunks().to_batches())
    group_mask = pa.concat_arrays(masks)
    matches = {}
    start = 0
    for file, row_count in row_counts.items():
        file_mask = group_mask.slice(start, row_count)
        start += row_count
        if file_mask.true_count:
            matches[file] = file_mask
    return matches
