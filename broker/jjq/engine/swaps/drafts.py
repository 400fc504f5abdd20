"""Fills a draft within the engine, with the records that a client need not or cannot copy itself."""

from __future__ import annotations

import bisect
import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import cast

from jjq.access.stage import CommitRequest
from jjq.api.topic import Topic
from jjq.engine.swaps.swap_state import SwapState, check_state
from jjq.engine.write import staging
from jjq.errors import DataLoss, InvalidArgument, JjqError, SchemaMismatch
from jjq.filters.pruning import intersect, spans_of
from jjq.model import DRAFT, Slice, StagedFile, TablePart, TopicRow, visible_name
from jjq.plans.copies import CARRIED, stage_records
from jjq.plans.keeping import age_group, passes
from jjq.plans.preconditions import Precondition
from jjq.scans.source import LogAccess
from jjq.storage.context import Context
from jjq.storage.kept_files import KeptFile, aged

OpenTopic = Callable[[Context, TopicRow], Topic]  # an argument, because topic handles depend on this package
_Part = StagedFile | Slice
_SMALL_BYTES = 256 << 10
_LAYOUT_SETTINGS = ("key", "sequence_by", "cleanup_policy")


def staged_for(context: Context, draft: TopicRow, files: Sequence[StagedFile]) -> list[StagedFile]:
    """Returns files for the draft, and leaves the given ones.

    It copies those that were staged for the topic that it replaces. A correction also takes those of an earlier attempt.
    """
    name = visible_name(draft.name)
    own = [file for file in files if file.topic_id == draft.id]
    old = context.catalog.topic(name) if len(own) < len(files) else None
    for topic_id in dict.fromkeys(file.topic_id for file in files if file.topic_id != draft.id):
        others = [file for file in files if file.topic_id == topic_id]
        if old is None:
            raise Precondition.SAME_TOPIC.failed(name)
        is_repeat = bool(draft.swap.copied) and topic_id != old.id
        is_for_draft = others[0].topic.startswith(DRAFT) and visible_name(others[0].topic) == name
        is_from_earlier_attempt = is_repeat and (is_for_draft or old.continues(topic_id))
        if topic_id != old.id and not is_from_earlier_attempt:
            raise Precondition.SAME_TOPIC.failed(name)
        successor = old if is_repeat and not is_for_draft else None
        own += staging.restage(context, draft, others, successor)
    return own


def fill(
    context: Context,
    open_topic: OpenTopic,
    draft_id: str,
    source_id: str,
    parts: Sequence[_Part],
    origins: Mapping[str, int] | None = {},
    *,
    inline_bytes: int = 0,
    is_tail: bool = False,
) -> None:
    """See `Backend.fill_draft`. A slice's records are rewritten unless their segment can be copied as it is.

    The small segments of a tail are rewritten together. One at a time, the copy could not catch up with the writers.
    """
    context.check_open(write=True)
    draft, source = (open_topic(context, context.topic_row(topic_id)) for topic_id in (draft_id, source_id))
    if not draft.name.startswith(DRAFT) or visible_name(draft.name) != visible_name(source.name):
        raise InvalidArgument(f"topic {draft.name!r} is not a draft of topic {source.name!r}")
    if any(isinstance(part, StagedFile) and part.topic_id != draft.id for part in parts):
        raise InvalidArgument(f"a file was not staged for the draft {draft.name!r}")
    log = LogAccess(source.pinned(), False)
    kept = list[KeptFile]()
    rewritten = list[StagedFile]()
    try:
        planned = _planned(log, parts)
        copyable = _copyable(context, source, draft, planned)
        least = _SMALL_BYTES if is_tail else 0
        kept = context.storage.copier.copy(source.id, [file for file in copyable if file.length >= least])
        copies = {file.source.uuid: file for file in kept}
        partitions = [[copies.pop(_whole(part), part) for part in own] for own in planned]
        files, new_stage = (
            list[StagedFile](),
            functools.partial(staging.EngineStage, context, inline_bytes=inline_bytes),
        )
        ends, group = (
            dict(origins or {}),
            functools.partial(age_group, None if origins is None or is_tail else draft.config),
        )
        for ready, runs in passes(partitions, lambda part: group(part) if isinstance(part, Slice) else None):
            files += [part for part in ready if isinstance(part, StagedFile)]
            if slices := [part for run in runs for part in run if isinstance(part, Slice)]:
                first = len(rewritten)
                stage_records(new_stage, draft, log.read(slices, source.select(None), CARRIED), rewritten)
                files += rewritten[first:]
                last = {part.partition: part.end for part in slices}
                ends |= {file.uuid: last[file.partition] for file in rewritten[first:] if file.partition in last}
        if origins is None:
            files = [replace(file, appended_at=None) if isinstance(file, KeptFile) else file for file in files]
        else:
            files = list(_with_ages(context, source, files, ends))
        staging.commit(context, CommitRequest(files))
    except BaseException as error:
        with contextlib.suppress(JjqError):  # maintenance removes leftovers
            context.storage.copier.discard(kept)
            context.sink.discard(rewritten)
        if isinstance(error, DataLoss | SchemaMismatch):
            _check_unchanged(context, draft.row)  # a conflict is the better explanation
        raise
    context.storage.copier.committed(kept)
    context.catalog.driver.retry(lambda: _copy_statistics(context, kept))


def _with_ages(
    context: Context, source: Topic, files: Sequence[StagedFile], ends: Mapping[str, int]
) -> Iterator[StagedFile]:
    """Gives each rewritten file the append time of the source's segment in which its records end."""
    partitions = sorted({file.partition for file in files if file.uuid in ends and file.partition < source.partitions})
    listed = context.reader(source.id, source.name).source.listing(partitions) if partitions else []
    by_partition = {partition: segments for partition, (segments, _) in zip(partitions, listed, strict=True)}
    for file in files:
        segments = by_partition.get(file.partition, []) if file.uuid in ends else []
        index = bisect.bisect_left(segments, ends.get(file.uuid, 0), key=lambda segment: segment.end)
        yield aged(file, segments[index].appended_at) if index < len(segments) else file


def _planned(log: LogAccess, parts: Sequence[_Part]) -> list[list[_Part]]:
    """The parts of each partition, with one slice for each current segment."""
    by_partition: dict[int, list[_Part]] = {}
    for part in parts:
        by_partition.setdefault(part.partition, []).append(part)
    ranges = []
    for partition, own in by_partition.items():
        slices = [part for part in own if isinstance(part, Slice)]
        if (edges := [edge for part in slices for edge in (part.start, part.end)]) != sorted(edges):
            raise InvalidArgument(f"the offsets to keep in partition {partition} overlap or are out of order")
        start, end = (edges[0], edges[-1]) if edges else (0, 0)
        ranges.append((TablePart(partition, start, end, slices[0].lineage if slices else None, ()), start, end))

    def current(own: Sequence[_Part], plan: Sequence[Slice]) -> Iterator[_Part]:
        for is_slice, group in itertools.groupby(own, lambda part: isinstance(part, Slice)):
            run = list(group)
            yield from intersect(plan, spans_of(cast(list[Slice], run))) if is_slice else run

    return [list(current(own, plan)) for own, plan in zip(by_partition.values(), log.slices(ranges), strict=True)]


def _whole(part: _Part) -> str:
    """The ID of the sealed segment of which a part has every record, or else an empty text."""
    if not isinstance(part, Slice) or (segment := part.segment) is None or segment.kind != "arrow":
        return ""
    return segment.uuid if (part.start, part.end) == (segment.base, segment.end) else ""


def _copyable(context: Context, source: Topic, draft: Topic, planned: Sequence[Sequence[_Part]]) -> Iterator[KeptFile]:
    """The segments for which a stage of the draft would write the same records to the same partition."""
    if any(getattr(source.config, name) != getattr(draft.config, name) for name in _LAYOUT_SETTINGS):
        return
    schema = context.metadata(draft.id).physical(draft.schema_version)
    physical = context.metadata(source.id).physical
    fits = functools.cache(lambda version: physical(version).equals(schema, check_metadata=True))
    for part in itertools.chain(*planned) if source.partitions == draft.partitions else ():
        if isinstance(part, Slice) and part.segment and _whole(part) and fits(part.segment.schema_version):
            yield KeptFile.of(part.segment, draft.row, part.partition)


def _check_unchanged(context: Context, draft: TopicRow) -> None:
    if (old := context.catalog.topic(visible_name(draft.name))) is not None:
        offsets = context.reader(old.id, old.name).source.offsets(range(old.partitions))
        check_state(old.name, SwapState.seen_by(draft.swap), SwapState.of(old, offsets))


def _copy_statistics(context: Context, kept: Sequence[KeptFile]) -> None:
    if kept:
        with context.catalog.driver.scoped("file statistics").write(durable=False) as tx:
            tx.run_many("copy_file_statistics", [{"uuid": file.uuid, "source": file.source.uuid} for file in kept])
