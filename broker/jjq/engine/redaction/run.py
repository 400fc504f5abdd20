"""Searches one topic without locks, and then replaces each segment that has a match in a transaction of its own.

A sealed file that a table's topics share is searched and rewritten by the first of them, on behalf of all.
"""

import bisect
import contextlib
import functools
import itertools
from collections.abc import Hashable, Iterator, Mapping, Sequence

import pyarrow as pa

from jjq.access.objects import digests_in
from jjq.api.backend import RedactionStep
from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.engine import redaction_state
from jjq.engine.early_closes import close_early
from jjq.engine.maintenance import claims
from jjq.engine.redaction import effects
from jjq.engine.redaction.letter_selection import LetterSelection
from jjq.engine.redaction.replacing import TopicSegment, level_of_copy, replace_everywhere
from jjq.engine.redaction.selection import RedactionSelection, check_topic
from jjq.engine.redaction.shared_files import FileKey, FileUse, SearchedFile
from jjq.engine.transactions.pending_transactions import PendingTransactions
from jjq.errors import DamagedSegment, DataLoss, JjqError, StoreError, TopicDeleted
from jjq.filters.pruning import intersect
from jjq.format.projection import output_schema, project
from jjq.format.sealed import BATCH_BYTES
from jjq.history.topic_state import ErasedTimes
from jjq.model import Segment, Slice, Where, is_replaced
from jjq.plans.copies import split_by_partition
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange
from jjq.storage.reader import LogReader
from jjq.storage.reused_files import fingerprint
from jjq.storage.rewriter import SegmentWriter
from jjq.storage.upkeep import Batches

WAIT_S = 600.0  # how long a redaction waits for running maintenance
_NO_OFFSETS = pa.array([], pa.int64())
type SearchedFiles = dict[FileKey, SearchedFile[Redaction]]


def await_pending_transactions(context: Context, topic: Topic, where: Where, columns: Sequence[str] | None) -> None:
    """Waits for open Kafka transactions with matching records, which would otherwise appear after the redaction."""
    selection = RedactionSelection(topic, where, columns)
    topic_offsets = functools.cache(topic.offsets)
    user_schema, metadata = selection.projection()

    def matches(partition: int, batch: pa.RecordBatch) -> bool:
        end = topic_offsets()[partition].end
        pending_slice = Slice(topic.id, topic.name, partition, end, end + len(batch), 0, 0)
        tested_columns = project(
            batch, batch.schema, end, pending_slice, user_schema, metadata, output_schema(user_schema, metadata)
        )
        return bool(selection.matches(tested_columns).true_count)

    PendingTransactions(context).await_matches(topic.row, matches)


def record_ranges(topic: Topic) -> list[OffsetRange]:
    """Returns the offsets of a topic's records, and refreshes the handle, so that its schema covers them."""
    ranges = [OffsetRange(bounds.partition, bounds.start, bounds.end) for bounds in topic.offsets()]
    topic.refresh()
    return ranges


def read_remaining(
    reader: LogReader, plan: Sequence[Slice], user_schema: pa.Schema, metadata: Sequence[str]
) -> Iterator[pa.RecordBatch]:
    """Reads slices in order of partition and offset, and skips the records that expire meanwhile."""
    while plan:
        try:
            yield from reader.read(plan, user_schema, metadata, BATCH_BYTES)
            return
        except DataLoss as loss:
            if loss.earliest <= loss.asked or reader.offsets(loss.partition).start < loss.earliest:
                raise
            plan = [
                log_slice.part(max(log_slice.start, loss.earliest), log_slice.end)
                if log_slice.partition == loss.partition
                else log_slice
                for log_slice in plan
                if (log_slice.partition, log_slice.end) > (loss.partition, loss.earliest)
            ]


class Redaction:
    """Covers one topic's records within `ranges`. Between its steps, it holds no lock.

    The handle of a replaced topic must be pinned. The steps of a copy count its records as `copied_records`.
    """

    def __init__(
        self,
        context: Context,
        topic: Topic,
        ranges: Sequence[OffsetRange],
        selection: RedactionSelection | LetterSelection,
        *,
        is_copy: bool,
    ) -> None:
        self._context = context
        self.topic = topic
        self._reader = context.reader(topic.id, topic.name)
        self._read = functools.partial(read_remaining, self._reader)
        self._ranges = ranges
        self._selection = selection
        self._is_copy = is_copy
        self._match_ranges = list[OffsetRange]()
        self._files_by_range = dict[OffsetRange, SearchedFile[Redaction]]()  # for the matches in sealed files
        self._rewritten_ranges = set[OffsetRange]()  # by the redaction of another topic
        self._rules_by_version = dict[int, Hashable]()
        self._erased_times: list[ErasedTimes] = []
        self._keys_end: dict[int, int] = {}
        self.replaced_segments: set[str] = set()  # segment IDs
        self.effects = list(topic.row.state.redacted.effects)

    @property
    def has_matches(self) -> bool:
        return bool(self._match_ranges)

    def has_work(self) -> bool:
        """Whether the search has found records, or an interrupted redaction must be finished."""
        self.topic.refresh()
        return self.has_matches or not self.topic.row.state.redacted.finished

    def _step(self, records: int, done: int, total: int) -> RedactionStep:
        if self._is_copy:
            return RedactionStep(0, done, total, copied_records=records)
        return RedactionStep(records, done, total)

    def search(self, only_count: bool, searched_files: SearchedFiles | None) -> Iterator[RedactionStep]:
        """Finds the records to change, and changes nothing. The steps count them only with `only_count`.

        If the table has other topics, it takes what they have found from `searched_files`, and adds its own files.
        """
        reader = self._reader.pinned(self._ranges)
        matches: dict[int, list[pa.Array]] = {}
        plans = [reader.plan(*offset_range, skip_lost=True) for offset_range in self._ranges]
        if searched_files:
            plans = [self._skip_searched_files(plan, searched_files, matches) for plan in plans]
            if only_count and matches:
                yield self._step(sum(len(offsets) for arrays in matches.values() for offsets in arrays), 0, 1)
        pruned_plans = [self._selection.filter.prune(plan, reader) for plan in plans]
        slices = [*plan for plan in pruned_plans]
        searched_rows = 0
        total_rows = sum(log_slice.end - log_slice.start for log_slice in slices)
        for batch in self._read(slices, *self._selection.projection(["_partition"])):
            for partition, rows in split_by_partition(batch):
                assert partition is not None
                if len(offsets := self._search(partition, rows)):
                    matches.setdefault(partition, []).append(offsets)
                self._match_ranges += _ranges_by_slice(pruned_plans[partition], offsets)
                searched_rows += len(rows)
                yield self._step(len(offsets) if only_count else 0, searched_rows, total_rows)
        self._match_ranges.sort()
        matched_offsets = {partition: pa.concat_arrays(matches[partition]).sort() for partition in sorted(matches)}
        if searched_files is not None:
            self._add_searched_files(plans, matched_offsets, searched_files)
        if matches and "_key" in self._selection.erased_columns:
            yield from self._find_effects(matched_offsets)

    def _file_key(self, partition: int, segment: Segment) -> FileKey | None:
        """Returns None if the redaction of a segment depends on more than its file."""
        if segment.kind != "arrow" or segment.end > self._ranges[partition].end or self._selection.tests_location:
            return None
        version = segment.schema_version
        if version not in self._rules_by_version:
            file_schema = self._context.metadata(self.topic.id).physical_schema(version)
            self._rules_by_version[version] = self._selection.rule_for(file_schema)
        return FileKey(fingerprint(segment), self._rules_by_version[version])

    def _covered_file_key(self, log_slice: Slice) -> FileKey | None:
        """Returns the key of a slice's file, if the slice covers all of it."""
        segment = log_slice.segment
        if segment is None or (log_slice.start, log_slice.end) != (segment.base, segment.end):
            return None
        return self._file_key(log_slice.partition, segment)

    def _skip_searched_files(
        self, plan: Sequence[Slice], searched_files: SearchedFiles, matches: dict[int, list[pa.Array]]
    ) -> list[Slice]:
        """Returns the slices that must be searched, and adds the known matches of the others to `matches`."""
        remaining_slices = []
        for log_slice in plan:
            key = self._covered_file_key(log_slice)
            if key is None or (file := searched_files.get(key)) is None:
                remaining_slices.append(log_slice)
            elif file.matched_ranges:
                use = self._add_use(file, log_slice)
                matches.setdefault(log_slice.partition, []).append(file.offsets_in(use))
                self._match_ranges += file.ranges_in(use)
        return remaining_slices

    def _add_use(self, file: SearchedFile[Redaction], log_slice: Slice) -> FileUse[Redaction]:
        use = FileUse(self, log_slice.partition, log_slice.start)
        file.pending_uses.append(use)
        self._files_by_range |= dict.fromkeys(file.ranges_in(use), file)
        return use

    def _add_searched_files(
        self, plans: Sequence[Sequence[Slice]], matched_offsets: Mapping[int, pa.Array], searched_files: SearchedFiles
    ) -> None:
        """Remembers which rows of each sealed file matched, so that a topic that shares the file need not search it.

        It leaves out the segments that have expired or were replaced, because the search may not have seen their rows.
        """
        searched_ids = {log_slice.segment.uuid for plan in plans for log_slice in plan if log_slice.segment}
        ranges = [
            offset_range
            for offset_range, plan in zip(self._ranges, plans, strict=True)
            if any(map(self._covered_file_key, plan))
        ]
        reader = self._reader.pinned(ranges)
        for partition, start, end in ranges:
            offsets = matched_offsets.get(partition, _NO_OFFSETS)
            for log_slice in reader.plan(partition, start, end, skip_lost=True):
                segment = log_slice.segment
                if segment is None or segment.uuid not in searched_ids:
                    continue
                if (key := self._covered_file_key(log_slice)) is not None:
                    file = searched_files.setdefault(key, self._searched_file(partition, segment, offsets))
                    if file.matched_ranges:
                        self._add_use(file, log_slice)

    def _searched_file(self, partition: int, segment: Segment, offsets: pa.Array) -> SearchedFile[Redaction]:
        """Describes a segment, given the ascending offsets of all matches in its partition."""
        edges = segment.base, segment.end
        first_range, end_range = (bisect.bisect_left(self._match_ranges, (partition, edge)) for edge in edges)
        first_match, end_match = (bisect.bisect_left(offsets, edge, key=pa.Int64Scalar.as_py) for edge in edges)
        return SearchedFile.of(segment, offsets[first_match:end_match], self._match_ranges[first_range:end_range])

    def _find_effects(self, matches: dict[int, pa.Array]) -> Iterator[RedactionStep]:
        """Records the effects of erasing the record keys at these offsets, which are given by partition."""
        topic = self.topic
        positions = list[list[int]]()
        for done_count, (partition, offsets) in enumerate(matches.items(), 1):
            if not self._selection.is_everything:
                self._keys_end[partition] = offsets[-1].as_py() + 1
            # Erasing a key's latest record can make an older record current again. A filter on only the key
            # erases the older records too, so it needs no such check.
            if self._selection.tested_columns - {"_key"} and not self._is_copy:
                plan = self._reader.plan(*self._ranges[partition], skip_lost=True)
                positions += [
                    [partition, offset] for offset in effects.uncovered_offsets(topic, plan, self._read, offsets)
                ]
                yield RedactionStep(0, done_count, len(matches))
        new_effects = effects.older_values(topic, positions) + effects.unread_changes(self._context, topic, matches)
        self.effects += [effect for effect in new_effects if effect not in self.effects]

    def _search(self, partition: int, batch: pa.RecordBatch) -> pa.Array:
        """Returns the offsets of the records in `batch` that match the condition and still have a value to erase.

        The columns to erase are read only if the batch's own columns do not show such a value for every match.
        """
        selection = self._selection
        matches = batch.filter(selection.matches(batch))
        offsets = matches["_offset"]
        if not selection.has_values(matches).false_count:
            return offsets
        plan = self._reader.plan(partition, offsets[0].as_py(), offsets[-1].as_py() + 1, skip_lost=True)
        plan = intersect(
            plan, [(match_range.start, match_range.end) for match_range in _ranges_by_slice(plan, offsets)]
        )
        batches = self._read(plan, *selection.projection(selection.erased_columns))
        offsets_with_values = [rows["_offset"].filter(selection.has_values(rows)) for rows in batches]
        return offsets.filter(pc.is_in(offsets, pa.chunked_array(offsets_with_values, pa.int64())))

    def begin_rewrites(self) -> None:
        """Saves what a repeated redaction needs to know. It must precede the first change of the topic's segments."""
        if self._match_ranges:
            if columns := self._selection.time_columns():
                self._erased_times = [ErasedTimes(None, columns, self._match_ranges)]
            self.save_state(finished=False)

    def _keep_state_unfinished(self) -> None:
        if self._erased_times and self._context.topic_row(self.topic.id).state.redacted.finished:
            self.save_state(finished=False)  # another redaction has finished meanwhile

    def rewrite(self) -> Iterator[RedactionStep]:
        """Rewrites each segment in which the search found a record, and yields a step of progress after each."""
        match_ranges = self._match_ranges
        rewritten_end_offsets: dict[int, int] = {}
        for done_count, match_range in enumerate(match_ranges, 1):
            if match_range in self._rewritten_ranges:
                continue
            partition, start, end = match_range
            file = self._files_by_range.get(match_range)
            while (start := max(start, rewritten_end_offsets.get(partition, 0))) < end:
                for redaction in dict.fromkeys([self, *(use.owner for use in (file.pending_uses if file else ()))]):
                    redaction._keep_state_unfinished()
                with claims.claim_topic(self._context, self.topic.row, WAIT_S) as is_locked:
                    if not is_locked:
                        raise StoreError(
                            f"the redaction of topic {self.topic.name!r} is unfinished, because maintenance is "
                            "running; run it again later"
                        )
                    if not (plan := self._reader.plan(partition, start, end, skip_lost=True)):
                        break
                    segment = plan[0].segment
                    assert segment is not None
                    other_uses = self._find_other_uses(file, partition, segment) if file else {}
                    records, redacted_ids = self._rewrite(plan[0], segment, list(other_uses.values()))
                for use, other in other_uses.items():
                    if file and other.segment.uuid in redacted_ids:
                        use.owner._record_shared_rewrite(file, use, other.segment)
                        yield use.owner._step(records, done_count, len(match_ranges))
                if segment.uuid in redacted_ids:
                    self.replaced_segments.add(segment.uuid)
                    rewritten_end_offsets[partition] = segment.end
                    yield self._step(records, done_count, len(match_ranges))
                else:  # after a failover, the segment may even be active again
                    self.save_state(finished=False)

    def _find_other_uses(
        self, file: SearchedFile[Redaction], partition: int, segment: Segment
    ) -> dict[FileUse[Redaction], TopicSegment]:
        """Returns the other segments that await this redaction and have the same contents as `segment`.

        The search's segments may be outdated, for example because another redaction has replaced the file everywhere.
        """
        own_use = FileUse(self, partition, segment.base)
        if own_use in file.pending_uses:
            file.pending_uses.remove(own_use)
        key = self._file_key(partition, segment)
        segments_by_use = {}
        for use in file.pending_uses if key is not None and segment.rows == file.rows else ():
            topic_id = use.owner.topic.id
            with contextlib.suppress(TopicDeleted):
                _, segments = self._context.catalog.segments(
                    topic_id, use.partition, use.base_offset, use.base_offset + 1
                )
                for other in segments:
                    if other.base == use.base_offset and use.owner._file_key(use.partition, other) == key:
                        segments_by_use[use] = TopicSegment(topic_id, use.partition, other)
        return segments_by_use

    def _record_shared_rewrite(self, file: SearchedFile[Redaction], use: FileUse[Redaction], segment: Segment) -> None:
        file.pending_uses.remove(use)
        self._rewritten_ranges.update(file.ranges_in(use))
        self.replaced_segments.add(segment.uuid)

    def _rewrite(
        self, log_slice: Slice, segment: Segment, other_segments: Sequence[TopicSegment]
    ) -> tuple[int, set[str]]:
        """Replaces a segment, and others that have the same file, with one redacted copy.

        Returns the number of changed records in the file, and the IDs of the segments that are now redacted. Those
        that were replaced or removed meanwhile are not among them.
        """
        context = self._context
        selection = self._selection
        topic = self.topic.row
        partition = log_slice.partition
        files = context.storage.segments(topic, partition)
        records = 0
        digests_by_row = dict[int, str]()
        (user_schema, metadata) = selection.projection()

        def scan(_: Segment) -> Batches:
            nonlocal records
            for base_offset, batch in files.scan(segment):
                tested_columns = project(
                    batch,
                    batch.schema,
                    base_offset,
                    log_slice,
                    user_schema,
                    metadata,
                    output_schema(user_schema, metadata),
                )
                tested_columns = tested_columns.slice(0, max(0, self._ranges[partition].end - base_offset))
                matches = pa.concat_arrays(
                    [selection.matches(tested_columns), pa.repeat(False, len(batch) - len(tested_columns))]
                )
                erase_mask = pc.and_(matches, selection.has_values(batch))
                records += erase_mask.true_count
                if "_headers" in selection.erased_columns and erase_mask.true_count:
                    pairs = zip(
                        pc.indices_nonzero(erase_mask), digests_in(batch["_headers"].filter(erase_mask)), strict=True
                    )
                    first_row = base_offset - segment.base
                    digests_by_row.update((first_row + row.as_py(), digest) for row, digest in pairs if digest)
                yield base_offset, selection.erase(batch, erase_mask)

        level = level_of_copy(segment)
        # Repair prefers a copy to its original only if it has all the offsets.
        output = SegmentWriter(
            context.sink, context.metadata(topic.id), files, segment, segment.prefix_max_ts, level, one_output=True
        )
        try:
            output.write([segment], scan, persist=False)
            if records:
                redacted_ids = replace_everywhere(context, output, other_segments, digests_by_row)
            else:
                redacted_ids = {segment.uuid, *(other.segment.uuid for other in other_segments)}
        except DamagedSegment, StoreError:
            if output.segments or context.catalog.segment(segment.uuid) is not None:
                raise
            return 0, set()
        finally:  # a failed transaction may still have committed
            with contextlib.suppress(OSError, JjqError):
                if not any(context.catalog.segment(copy.uuid) for copy in output.segments):
                    output.discard()
        for digest in set(digests_by_row.values()):
            context.catalog.objects.drop_if_unreferenced(digest, context.objects.remove)
        return records, redacted_ids

    def save_state(self, *, finished: bool) -> None:
        """Saves the redaction's state and closes the active segments.

        Raises TopicDeleted if the topic was replaced, unless its handle is pinned.
        """

        def attempt() -> None:
            with self._context.storage.topics.lock(self.topic.id) as lock:
                self.topic.refresh()
                row = self._context.topic_row(self.topic.id)  # a pinned handle does not have the hidden name
                if self.has_matches and not is_replaced(row.name):
                    check_topic(self.topic)
                row = close_early(self._context, lock, row)
                state = self._erased_times, self._keys_end, self.effects
                lock.save(redaction_state.with_redaction(row, self._context.now_us(), *state, finished=finished))

        self._context.catalog.retry(attempt)


def _ranges_by_slice(plan: Sequence[Slice], offsets: pa.Array) -> Iterator[OffsetRange]:
    """For each slice that has any of these ascending offsets, the range from the first to the last of them."""
    slice_of = functools.partial(bisect.bisect, [log_slice.start for log_slice in plan])
    for _, group in itertools.groupby(offsets.to_pylist() if plan else (), slice_of):
        slice_offsets = list(group)
        yield OffsetRange(plan[0].partition, slice_offsets[0], slice_offsets[-1] + 1)
