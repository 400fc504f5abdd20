"""Applies a `Probe` to sealed files."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from jjq.errors import DamagedSegment
from jjq.filters.probe import Probe, is_worth_probing
from jjq.format import layout
from jjq.format.projection import columns_of, output_schema, project
from jjq.format.sealed import SealedReader
from jjq.format.stream import add_span
from jjq.model import Slice
from jjq.storage.bucket.reader import OpenFile, read_ahead

_SAMPLE_BATCHES = 4  # after this many batches, probing stops if most of them have matched


def matching(slices: Sequence[Slice], probe: Probe, open_file: OpenFile) -> list[Slice]:
    """Drop the sealed batches that have no match. Missing and damaged files stay, and are left to the read."""
    search = _Search(probe)
    found = {}
    for piece, opened in read_ahead(list(filter(is_worth_probing, slices)), open_file, search.columns_ahead):
        with contextlib.suppress(FileNotFoundError, DamagedSegment):
            found[piece] = [piece.part(*span) for span in search.spans(piece, opened())]
        if search.is_futile:
            break
    return [part for piece in slices for part in found.get(piece, [piece])]


class _Search:
    """Finds the batches with a match. It fetches only a sample until that shows that probing saves work."""

    def __init__(self, probe: Probe) -> None:
        self._probe = probe
        self._output = output_schema(*probe.tested)
        self._tried = self._kept = 0

    @property
    def is_futile(self) -> bool:
        return self._tried >= _SAMPLE_BATCHES and 2 * self._kept > self._tried

    def _columns_in(self, file: SealedReader) -> layout.Columns:
        """The tested columns if they have at most half of the wanted bytes, and otherwise none."""
        tested = columns_of(file.schema, *self._probe.tested)
        wanted = columns_of(file.schema, *self._probe.wanted)
        cost, total = (sum(end - start for start, end in file.ranges(0, each)) for each in (tested, wanted))
        return tested if tested and 2 * cost <= total else ()

    def columns_ahead(self, file: SealedReader) -> layout.Columns:
        """Runs in the background, perhaps after the search has ended."""
        return self._columns_in(file) if self._tried >= _SAMPLE_BATCHES and not self.is_futile else ()

    def spans(self, piece: Slice, file: SealedReader) -> list[tuple[int, int]]:
        found: list[tuple[int, int]] = []
        at = piece.start
        numbers = file.batches_in(piece.start, piece.end)
        if columns := self._columns_in(file):
            sample = numbers[: max(0, _SAMPLE_BATCHES - self._tried)]
            for stop in (min(piece.end, file.offsets_of(sample[-1])[1]) if sample else at, piece.end):
                batches = file.scan(at, stop, columns)
                while not self.is_futile and (read := next(batches, None)):
                    rows = read[1][at - read[0] : stop - read[0]]
                    rows = project(rows, file.schema, at, piece, *self._probe.tested, self._output)
                    self._tried += 1
                    if self._probe.mask(rows).true_count:
                        self._kept += 1
                        add_span(found, at, at + len(rows))
                    at += len(rows)
        if at < piece.end:
            add_span(found, at, piece.end)
        return found
