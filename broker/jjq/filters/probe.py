"""Reads a filter's columns first, so that the other columns are read only for the batches that have a match."""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.format import layout
from jjq.format.projection import output_schema
from jjq.model import Slice

_ROUND_BYTES = 512 << 20  # this much data is probed before its matches are read
_ROUND_FILES = 32  # few enough that the probed files are still open when their matches are read

Selection = tuple[pa.Schema, Sequence[str]]  # columns and metadata


class Probe(NamedTuple):
    """A filtered read of the `output_columns`. `mask` evaluates the filter on a batch of the `filter_columns`."""

    filter_columns: Selection
    output_columns: Selection
    mask: Callable[[pa.RecordBatch], pa.Array]

    def read(
        self,
        slices: Sequence[Slice],
        find_matches: Callable[[Sequence[Slice], Probe], list[Slice]],
        read: Callable[[Sequence[Slice], pa.Schema, Sequence[str]], Iterator[pa.RecordBatch]],
    ) -> Iterator[pa.RecordBatch]:
        """Yield the output columns of the batches that may contain a matching row.

        Slices are probed in rounds. A round without matches yields an empty batch, which gives the caller a chance to
        stop.
        """
        if output_schema(*self.filter_columns) == output_schema(*self.output_columns):
            yield from read(slices, *self.output_columns)
            return
        for round_slices in _split_into_rounds(slices):
            if matching_slices := find_matches(round_slices, self):
                yield from read(matching_slices, *self.output_columns)
            else:
                yield pa.RecordBatch.from_pylist([], output_schema(*self.output_columns))


def is_worth_probing(log_slice: Slice) -> bool:
    segment = log_slice.segment
    return segment is not None and segment.kind == "arrow" and segment.length > layout.SMALL_FILE_BYTES


def _split_into_rounds(slices: Sequence[Slice]) -> Iterator[Sequence[Slice]]:
    """Yield consecutive groups of slices, each ending once it has enough bytes or files to probe."""
    start = 0
    round_bytes = 0
    files = set()
    for end, log_slice in enumerate(slices, 1):
        if is_worth_probing(log_slice):
            round_bytes += log_slice.bytes
            files.add(log_slice.segment)
        if round_bytes >= _ROUND_BYTES or len(files) >= _ROUND_FILES or end == len(slices):
            yield slices[start:end]
            start = end
            round_bytes = 0
            files = set()
