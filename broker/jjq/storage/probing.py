"""Applies a `Probe` to sealed files."""

import contextlib
from collections.abc import Sequence

from jjq.errors import DamagedSegment
from jjq.filters.probe import Probe, is_worth_probing
from jjq.format import layout
from jjq.format.projection import fields_to_read, output_schema, project
from jjq.format.sealed import SealedReader
from jjq.format.stream import add_offset_range
from jjq.model import Slice
from jjq.storage.bucket.reader import OpenFile, read_ahead

_SAMPLE_BATCHES = 4  # after this many batches, probing stops if most of them have matched


def probe_slices(slices: Sequence[Slice], probe: Probe, open_file: OpenFile) -> list[Slice]:
    """Drop the sealed batches that have no match. Missing and damaged files stay, and are left to the read."""
    search = _MatchSearch(probe)
    matches = {}
    for log_slice, get_file in read_ahead(list(filter(is_worth_probing, slices)), open_file, search.columns_ahead):
        with contextlib.suppress(FileNotFoundError, DamagedSegment):
            matches[log_slice] = [log_slice.part(*bounds) for bounds in search.find_ranges(log_slice, get_file())]
        if search.is_futile:
            break
    return [*matches.get(log_slice, [log_slice]) for log_slice in slices]


class _MatchSearch:
    """Finds the batches with a match. It fetches only a sample until that shows that probing saves work."""

    def __init__(self, probe: Probe) -> None:
        self._probe = probe
        self._output = output_schema(*probe.filter_columns)
        self._tried_batches = self._matched_batches = 0

    @property
    def is_futile(self) -> bool:
        return self._tried_batches >= _SAMPLE_BATCHES and 2 * self._matched_batches > self._tried_batches

    def _columns_in(self, file: SealedReader) -> layout.FieldNumbers:
        """The tested columns if they have at most half of the wanted bytes, and otherwise none."""
        tested_columns = fields_to_read(file.schema, *self._probe.filter_columns)
        wanted_columns = fields_to_read(file.schema, *self._probe.output_columns)
        tested_bytes, wanted_bytes = (
            sum(end - start for start, end in file.byte_ranges(0, columns))
            for columns in (tested_columns, wanted_columns)
        )
        return tested_columns if tested_columns and 2 * tested_bytes <= wanted_bytes else ()

    def columns_ahead(self, file: SealedReader) -> layout.FieldNumbers:
        """Returns the columns to prefetch. It runs in the background, perhaps after the search has ended."""
        return self._columns_in(file) if self._tried_batches >= _SAMPLE_BATCHES and not self.is_futile else ()

    def find_ranges(self, log_slice: Slice, file: SealedReader) -> list[tuple[int, int]]:
        """Returns the slice's offset ranges that may match the filter. Offsets that were not probed are included.

        A sample of batches is scanned first, and the rest only while probing still saves work.
        """
        ranges: list[tuple[int, int]] = []
        offset = log_slice.start
        numbers = file.batches_in(log_slice.start, log_slice.end)
        if columns := self._columns_in(file):
            sample = numbers[: max(0, _SAMPLE_BATCHES - self._tried_batches)]
            sample_end = min(log_slice.end, file.offsets_of(sample[-1])[1]) if sample else offset
            for stop in (sample_end, log_slice.end):
                batches = file.scan(offset, stop, columns)
                while not self.is_futile and (offset_and_batch := next(batches, None)):
                    rows = offset_and_batch[1][offset - offset_and_batch[0] : stop - offset_and_batch[0]]
                    rows = project(rows, file.schema, offset, log_slice, *self._probe.filter_columns, self._output)
                    self._tried_batches += 1
                    if self._probe.mask(rows).true_count:
                        self._matched_batches += 1
                        add_offset_range(ranges, offset, offset + len(rows))
                    offset += len(rows)
        if offset < log_slice.end:
            add_offset_range(ranges, offset, log_slice.end)
        return ranges
