"""Fills a draft with a topic's records. The writer rewrites only the segments that change, and the store takes the rest."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import TypeVar

import pyarrow as pa

from jjq.api.tables.dividing import Divided
from jjq.api.writes.copies import Records, stage_records
from jjq.api.writes.target import WriteStore
from jjq.base.checks import counted
from jjq.model import Slice, StagedFile

Offsets = tuple[int, pa.Array]  # a partition, and ascending offsets in it
Item = TypeVar("Item")
_REQUEST_PARTS, _REQUEST_BYTES = 2000, 8 << 30  # so that no request to a broker runs for long


def copy_records(
    store: WriteStore,
    draft: str,
    records: Records,
    files: list[StagedFile],
    changed: Iterable[Offsets] = (),
    rewrite: Callable[[Records], Iterable[pa.RecordBatch]] = Records.read_whole,
) -> None:
    """Copy records to an empty draft. The caller then commits `files`, which gets whatever is still only staged.

    `rewrite` gets at least the segments with a `changed` offset, in several calls but in order within each partition.
    """
    parts, target = records.plan(), store.topic(draft)
    can_keep = store.backend.features().keeps_segments and not records.current
    touched = _touched(parts, changed) if can_keep else {piece for part in parts for piece in part.pieces}
    done, total = 0, sum(part.rows_in(piece) for part in parts for piece in part.pieces if piece in touched)

    def report(rows: int, *_: object) -> None:
        records.progress(done + rows, total, counted(done + rows, "row"))

    ordered, staged = list[StagedFile | Slice](), len(files)
    for kept, runs in rounds([part.pieces for part in parts], touched.__contains__):
        ordered += kept
        if chosen := [replace(part, pieces=run) for part, run in zip(parts, runs, strict=True) if run]:
            first = len(files)
            stage_records(store.stage, target, rewrite(records._replace(parts=chosen, progress=report)), files)
            ordered += files[first:]
            done += sum(part.rows_in(piece) for part in chosen for piece in part.pieces)
    if len(ordered) > len(files) - staged:
        for request in _requests(ordered):
            store.backend.fill_draft(target.id, records.topic.id, request)
        del files[staged:]


def rounds(
    partitions: Sequence[Sequence[Item]], is_rewritten: Callable[[Item], bool]
) -> Iterator[tuple[list[Item], list[list[Item]]]]:
    """Yield the next items to keep, and then each partition's next run of items to rewrite.

    A staged file must end where a kept one follows. One stage can therefore take one run of every partition.
    """
    runs = [[list(run) for _, run in itertools.groupby(items, is_rewritten)] for items in partitions]
    aligned = [[[], *own] if own and is_rewritten(own[0][0]) else own for own in runs]
    for first in range(0, max(map(len, aligned), default=0), 2):
        kept = [item for own in aligned if first < len(own) for item in own[first]]
        yield kept, [own[first + 1] if first + 1 < len(own) else [] for own in aligned]


def _touched(parts: Sequence[Divided], changed: Iterable[Offsets]) -> set[Slice]:
    """The pieces that have one of the offsets, and those of bases, which are not segments."""
    touched = {piece for part in parts for piece in part.pieces if piece.start < part.log_start}
    by_partition = {part.part.rows.partition: part.pieces for part in parts}
    for partition, offsets in changed:
        pieces, at = by_partition.get(partition, ()), 0
        while at < len(offsets):
            index = bisect.bisect_right(pieces, offsets[at].as_py(), key=lambda piece: piece.end)
            if index == len(pieces):
                break
            touched.add(pieces[index])
            at = bisect.bisect_left(offsets, pieces[index].end, at, key=lambda offset: offset.as_py())
    return touched


def _requests(ordered: Sequence[StagedFile | Slice]) -> Iterator[list[StagedFile | Slice]]:
    """The partitions take turns, because a pack is copied only if one request has all of its parts."""
    by_partition: dict[int, list[StagedFile | Slice]] = {}
    for part in ordered:
        by_partition.setdefault(part.partition, []).append(part)
    request, size = list[StagedFile | Slice](), 0
    for part in (part for turn in itertools.zip_longest(*by_partition.values()) for part in turn if part is not None):
        if len(request) == _REQUEST_PARTS or size > _REQUEST_BYTES:
            yield request
            request, size = [], 0
        request.append(part)
        size += part.bytes if isinstance(part, Slice) else 0
    yield request
