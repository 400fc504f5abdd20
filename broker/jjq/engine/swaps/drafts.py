"""Fills a draft within the engine, with the records that a client need not or cannot copy itself."""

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
from jjq.filters.pruning import intersect, offset_ranges_of
from jjq.model import DRAFT_PREFIX, Slice, StagedFile, TablePart, TopicRow, visible_name
from jjq.plans.copies import COPIED_METADATA, stage_records
from jjq.plans.preconditions import Precondition
from jjq.plans.segment_reuse import age_group, plan_copy_passes
from jjq.scans.source import LogAccess
from jjq.storage.context import Context
from jjq.storage.reused_files import ReusedFile, with_append_time

type OpenTopic = Callable[[Context, TopicRow], Topic]  # an argument, because topic handles depend on this package
type _FileOrSlice = StagedFile | Slice
_SMALL_BYTES = 256 << 10
_LAYOUT_SETTINGS = ("key", "sequence_by", "cleanup_policy")


def stage_for_draft(context: Context, draft: TopicRow, files: Sequence[StagedFile]) -> list[StagedFile]:
    """Returns the staged `files` as files of the draft, copying those that were staged for another topic.

    That topic must be the one which the draft replaces or, for a correction, the target of an earlier attempt.
    Otherwise CommitConflict is raised. The original files are not discarded.
    """
    name = visible_name(draft.name)
    draft_files = [file for file in files if file.topic_id == draft.id]
    old_topic = context.catalog.topic(name) if len(draft_files) < len(files) else None
    for topic_id in dict.fromkeys(file.topic_id for file in files if file.topic_id != draft.id):
        other_files = [file for file in files if file.topic_id == topic_id]
        if old_topic is None:
            raise Precondition.SAME_TOPIC.conflict(name)
        is_repeat = bool(draft.draft.copied) and topic_id != old_topic.id
        is_for_draft = other_files[0].topic.startswith(DRAFT_PREFIX) and visible_name(other_files[0].topic) == name
        is_from_earlier_attempt = is_repeat and (is_for_draft or old_topic.continues(topic_id))
        if topic_id != old_topic.id and not is_from_earlier_attempt:
            raise Precondition.SAME_TOPIC.conflict(name)
        successor = old_topic if is_repeat and not is_for_draft else None
        draft_files += staging.restage(context, draft, other_files, successor)
    return draft_files


def fill(
    context: Context,
    open_topic: OpenTopic,
    draft_id: str,
    source_id: str,
    contents: Sequence[_FileOrSlice],
    file_end_offsets: Mapping[str, int] | None = frozendict(),
    *,
    inline_bytes: int = 0,
    is_tail: bool = False,
    has_same_schemas: bool = False,
) -> None:
    """Commits `contents`, which are staged files and slices of the source topic, to a draft in their order.

    A slice's records are rewritten unless their segment can be copied as it is. The records keep their age unless
    `file_end_offsets` is None. It maps a staged file's ID to the source offset at which the file's records ended.

    `is_tail` marks records that were appended during a correction. Their small segments are rewritten together, because
    copying them one at a time could not catch up with the writers. `has_same_schemas` says that the draft has every
    schema version of the source, so that segments with earlier columns are reused too. See `Backend.fill_draft`.
    """
    context.check_open(write=True)
    draft, source = (open_topic(context, context.topic_row(topic_id)) for topic_id in (draft_id, source_id))
    if not draft.name.startswith(DRAFT_PREFIX) or visible_name(draft.name) != visible_name(source.name):
        raise InvalidArgument(f"topic {draft.name!r} is not a draft of topic {source.name!r}")
    if any(isinstance(content, StagedFile) and content.topic_id != draft.id for content in contents):
        raise InvalidArgument(f"a file was not staged for the draft {draft.name!r}")
    log = LogAccess(source.pinned(), False)
    reused_files = list[ReusedFile]()
    rewritten_files = list[StagedFile]()
    try:
        plans = _plan_by_partition(log, contents)
        copyable_files = _find_copyable_files(context, source, draft, plans, has_same_schemas)
        min_bytes = _SMALL_BYTES if is_tail else 0
        reused_files = context.storage.copier.copy(
            source.id, [file for file in copyable_files if file.length >= min_bytes]
        )
        copies = {file.source.uuid: file for file in reused_files}
        partitions = [[copies.pop(_covered_segment_id(content), content) for content in plan] for plan in plans]
        files, new_stage = (
            list[StagedFile](),
            functools.partial(staging.EngineStage, context, inline_bytes=inline_bytes),
        )
        source_end_offsets, age_group_of = (
            dict(file_end_offsets or {}),
            functools.partial(age_group, None if file_end_offsets is None or is_tail else draft.config),
        )
        for ready_contents, runs in plan_copy_passes(
            partitions, lambda content: age_group_of(content) if isinstance(content, Slice) else None
        ):
            files += [content for content in ready_contents if isinstance(content, StagedFile)]
            if slices := [content for run in runs for content in run if isinstance(content, Slice)]:
                first_index = len(rewritten_files)
                stage_records(new_stage, draft, log.read(slices, source.select(None), COPIED_METADATA), rewritten_files)
                files += rewritten_files[first_index:]
                end_offsets = {log_slice.partition: log_slice.end for log_slice in slices}
                source_end_offsets |= {
                    file.uuid: end_offsets[file.partition]
                    for file in rewritten_files[first_index:]
                    if file.partition in end_offsets
                }
        if file_end_offsets is None:
            files = [replace(file, appended_at=None) if isinstance(file, ReusedFile) else file for file in files]
        else:
            files = list(_with_ages(context, source, files, source_end_offsets))
        staging.commit(context, CommitRequest(files))
    except BaseException as error:
        with contextlib.suppress(JjqError):  # maintenance removes leftovers
            context.storage.copier.discard(reused_files)
            context.sink.discard(rewritten_files)
        if isinstance(error, DataLoss | SchemaMismatch):
            _check_unchanged(context, draft.row)  # a conflict is the better explanation
        raise
    context.storage.copier.record_committed(reused_files)
    context.catalog.driver.retry(lambda: _copy_statistics(context, reused_files))


def _with_ages(
    context: Context, source: Topic, files: Sequence[StagedFile], source_end_offsets: Mapping[str, int]
) -> Iterator[StagedFile]:
    """Gives each rewritten file the append time of the source's segment in which its records end."""
    partitions = sorted(
        {file.partition for file in files if file.uuid in source_end_offsets and file.partition < source.partitions}
    )
    listings = context.reader(source.id, source.name).source.list_segments(partitions) if partitions else []
    segments_by_partition = {partition: segments for partition, (segments, _) in zip(partitions, listings, strict=True)}
    for file in files:
        segments = segments_by_partition.get(file.partition, []) if file.uuid in source_end_offsets else []
        index = bisect.bisect_left(segments, source_end_offsets.get(file.uuid, 0), key=lambda segment: segment.end)
        yield with_append_time(file, segments[index].appended_at) if index < len(segments) else file


def _plan_by_partition(log: LogAccess, contents: Sequence[_FileOrSlice]) -> list[list[_FileOrSlice]]:
    """Returns the files and slices of each partition, with one slice for each current segment."""
    contents_by_partition: dict[int, list[_FileOrSlice]] = {}
    for content in contents:
        contents_by_partition.setdefault(content.partition, []).append(content)
    ranges = []
    for partition, partition_contents in contents_by_partition.items():
        slices = [content for content in partition_contents if isinstance(content, Slice)]
        if (edges := [*(log_slice.start, log_slice.end) for log_slice in slices]) != sorted(edges):
            raise InvalidArgument(f"the offsets to keep in partition {partition} overlap or are out of order")
        start, end = (edges[0], edges[-1]) if edges else (0, 0)
        ranges.append((TablePart(partition, start, end, slices[0].lineage if slices else None, ()), start, end))

    def replan_slices(partition_contents: Sequence[_FileOrSlice], plan: Sequence[Slice]) -> Iterator[_FileOrSlice]:
        for is_slice, group in itertools.groupby(partition_contents, lambda content: isinstance(content, Slice)):
            run = list(group)
            yield from intersect(plan, offset_ranges_of(cast(list[Slice], run))) if is_slice else run

    return [
        list(replan_slices(partition_contents, plan))
        for partition_contents, plan in zip(contents_by_partition.values(), log.slices(ranges), strict=True)
    ]


def _covered_segment_id(content: _FileOrSlice) -> str:
    """Returns a sealed segment's ID if the slice covers all of it, and otherwise an empty string."""
    if not isinstance(content, Slice) or (segment := content.segment) is None or segment.kind != "arrow":
        return ""
    return segment.uuid if (content.start, content.end) == (segment.base, segment.end) else ""


def _find_copyable_files(
    context: Context, source: Topic, draft: Topic, plans: Sequence[Sequence[_FileOrSlice]], has_same_schemas: bool
) -> Iterator[ReusedFile]:
    """Yields the source's segments that the draft can reuse without rewriting them.

    A slice must cover the whole segment, and the draft must have the same schema, partition count and key settings.
    """
    if any(getattr(source.config, name) != getattr(draft.config, name) for name in _LAYOUT_SETTINGS):
        return
    schema = context.metadata(draft.id).physical_schema(draft.schema_version)
    source_schema_of = context.metadata(source.id).physical_schema
    has_draft_schema = functools.cache(lambda version: source_schema_of(version).equals(schema, check_metadata=True))
    for content in itertools.chain(*plans) if source.partitions == draft.partitions else ():
        if not (isinstance(content, Slice) and content.segment and _covered_segment_id(content)):
            continue
        file = ReusedFile.of(content.segment, draft.row, content.partition)
        if has_same_schemas:
            yield replace(file, schema_version=content.segment.schema_version)
        elif has_draft_schema(content.segment.schema_version):
            yield file


def _check_unchanged(context: Context, draft: TopicRow) -> None:
    if (old_topic := context.catalog.topic(visible_name(draft.name))) is not None:
        offsets = context.reader(old_topic.id, old_topic.name).source.offsets(range(old_topic.partitions))
        check_state(old_topic.name, SwapState.seen_by(draft.draft), SwapState.of(old_topic, offsets))


def _copy_statistics(context: Context, reused_files: Sequence[ReusedFile]) -> None:
    if reused_files:
        with context.catalog.driver.scoped("file statistics").write(durable=False) as tx:
            tx.run_many(
                "copy_file_statistics", [{"uuid": file.uuid, "source": file.source.uuid} for file in reused_files]
            )
