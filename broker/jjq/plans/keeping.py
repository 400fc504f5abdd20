"""Fills a draft with a topic's records. The writer rewrites only the segments that change, and the store takes the rest."""

from __future__ import annotations

import bisect
import functools
import itertools
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import TypeVar

import pyarrow as pa

from jjq.base.checks import counted
from jjq.config import DAY_US, TopicConfig
from jjq.model import Slice, StagedFile, visible_name
from jjq.plans.copies import Records, stage_records
from jjq.plans.target import WriteStore
from jjq.scans.dividing import Divided

Offsets = tuple[int, pa.Array]  # a partition, and ascending offsets in it
Item = TypeVar("Item")
# so that no request to a broker runs for long
_REQUEST_PARTS = 2000
_REQUEST_BYTES = 8 << 30
_log = logging.getLogger("jjq.topic")


def copy_records(
    store: WriteStore,
    draft: str,
    records: Records,
    files: list[StagedFile],
    changed: Iterable[Offsets] = (),
    rewrite: Callable[[Records], Iterable[pa.RecordBatch]] = Records.read_whole,
    *,
    keeps_age: bool = True,
    before_fill: Callable[[Counter[int]], None] | None = None,
) -> None:
    """Copy records to an empty draft. The caller then commits `files`, which gets whatever is still only staged.

    `rewrite` gets at least the segments with a `changed` offset, in several calls but in order within each partition.
    `before_fill` gets the number of copied rows by partition, while the draft is still empty.
    """
    parts = records.plan()
    target = store.topic(draft)
    can_keep = store.backend.features().keeps_segments and not records.current
    keeps_age = keeps_age and can_keep and store.backend.features().keeps_ages
    if not keeps_age and target.config.retention_us is not None:
        _log.warning(
            "the records of topic %r are copied, so their retention starts again; `jjq topic trim` removes them earlier",
            visible_name(draft),
        )
    touched = _touched(parts, changed) if can_keep else {piece for part in parts for piece in part.pieces}
    done = 0
    total = sum(part.rows_in(piece) for part in parts for piece in part.pieces if piece in touched)

    def report(rows: int, *_: object) -> None:
        records.progress(done + rows, total, counted(done + rows, "row"))

    ordered = list[StagedFile | Slice]()
    staged = len(files)
    origins = dict[str, int]()
    group = functools.partial(age_group, target.config if keeps_age else None)
    for kept, runs in passes([part.pieces for part in parts], lambda piece: group(piece) if piece in touched else None):
        ordered += kept
        if chosen := [replace(part, pieces=run) for part, run in zip(parts, runs, strict=True) if run]:
            first = len(files)
            stage_records(store.stage, target, rewrite(records._replace(parts=chosen, progress=report)), files)
            ordered += files[first:]
            ends = {run[-1].partition: run[-1].end for run in runs if run}
            origins |= {file.uuid: ends[file.partition] for file in files[first:] if file.partition in ends}
            done += sum(part.rows_in(piece) for part in chosen for piece in part.pieces)
    if before_fill is not None:
        copied = Counter[int]()
        for item in ordered:
            copied[item.partition] += item.end - item.start if isinstance(item, Slice) else item.rows
        before_fill(copied)
    if len(ordered) > len(files) - staged or (keeps_age and ordered):
        for request in _requests(ordered):
            store.backend.fill_draft(target.id, records.topic.id, request, origins if keeps_age else None)
        del files[staged:]


def age_group(config: TopicConfig | None, piece: Slice) -> int:
    """Only neighbours in one group may be rewritten together, because a file has the age of its newest record.

    `config` is None if the records do not keep their age.
    """
    if config is None:
        return 0
    limits = config.retention_us, config.retention_bytes, config.retention_segments, config.history_us
    if any(limits) or config.local_retention_us or piece.segment is None:  # a broker does not describe its segments
        return piece.start
    return piece.segment.appended_at // DAY_US


def passes(
    partitions: Sequence[Sequence[Item]], group: Callable[[Item], int | None]
) -> Iterator[tuple[list[Item], list[list[Item]]]]:
    """Yield the next items to keep, whose `group` is None, and then each partition's next run of one group to rewrite.

    A staged file must end with its run. One stage can therefore take one run of every partition.
    """

    def steps(items: Sequence[Item]) -> Iterator[tuple[list[Item], list[Item]]]:
        kept: list[Item] = []
        for key, run in itertools.groupby(items, group):
            if key is None:
                kept = list(run)
            else:
                yield kept, list(run)
                kept = []
        yield kept, []

    for step in itertools.zip_longest(*map(steps, partitions), fillvalue=(list[Item](), list[Item]())):
        yield [item for kept, _ in step for item in kept], [run for _, run in step]


def _touched(parts: Sequence[Divided], changed: Iterable[Offsets]) -> set[Slice]:
    """The pieces that have one of the offsets, and those of bases, which are not segments."""
    touched = {piece for part in parts for piece in part.pieces if piece.start < part.log_start}
    by_partition = {part.part.rows.partition: part.pieces for part in parts}
    for partition, offsets in changed:
        pieces = by_partition.get(partition, ())
        at = 0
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
    request = list[StagedFile | Slice]()
    size = 0
    for part in (part for turn in itertools.zip_longest(*by_partition.values()) for part in turn if part is not None):
        if len(request) == _REQUEST_PARTS or size > _REQUEST_BYTES:
            yield request
            request = []
            size = 0
        request.append(part)
        size += part.bytes if isinstance(part, Slice) else 0
    yield request
