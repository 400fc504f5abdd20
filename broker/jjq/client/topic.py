"""The client's implementations of `TopicLog` and `TopicReader`."""

import bisect
import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import flight

from jjq import wire
from jjq.access.objects import ObjectRecord, ObjectSource
from jjq.access.stage import CommitRequest, Stage
from jjq.access.topic_log import KeyRead, TopicLog
from jjq.access.topic_state import TopicState
from jjq.api.handle import embedded_only
from jjq.base.checks import MAX_INT
from jjq.base.clock import now_us
from jjq.client import key_reads, objects, staging, table_stream
from jjq.client.log import RemoteAppender
from jjq.client.reading import read_ticket
from jjq.client.row_appends import send_rows
from jjq.client.session import ClientSession
from jjq.columns.schema import physical_schema_of
from jjq.errors import BrokerUnavailable, Forbidden, JjqError, TopicNotFound
from jjq.filters.probe import Probe
from jjq.filters.pruning import decide_from_statistics, intersect, offset_ranges_of
from jjq.format.changed_offsets import ChangedBlock, ChangedRange
from jjq.format.projection import output_schema
from jjq.format.requests import Append, TopicAppend, batch_for
from jjq.format.sealed import BATCH_BYTES
from jjq.format.statistics import Bounds, ColumnTest, Outline
from jjq.history.continuation import CopiedPartition
from jjq.history.failovers import Failover
from jjq.history.stored_config import StoredConfig
from jjq.history.stream_state import StreamState
from jjq.history.swap_record import BackdatedRange
from jjq.history.versions import FeedPage, FeedVersion, ReplacedBy, Version, WriteDetails
from jjq.model import (
    Commit,
    PartitionOffsets,
    PastState,
    Position,
    SegmentInfo,
    Slice,
    TableRead,
    TableSnapshot,
    TopicRow,
    segment_from_json,
    visible_name,
)
from jjq.wire import Ticket

_ROW_BYTES = 24  # the offsets and timestamp that each row adds to a message
_PLANNED_AT_ONCE = 100  # partitions per request; each may have thousands of slices
_PRUNED_AT_ONCE = 2048  # slices per request; the broker may have to open the file of each
type _OffsetRanges = dict[int, list[tuple[int, int]]]  # ordered offset ranges, by partition

_TRIM_S = 600.0  # the broker may copy a segment of every partition


def unpack_topic(packed: dict[str, Any]) -> TopicRow:
    return TopicRow(
        packed["id"],
        packed["name"],
        packed["partitions"],
        StoredConfig(packed["config"]),
        packed["schema_version"],
        packed["created_at"],
        wire.unpack_schema(packed["schema"]),
    )


def _group_into_messages(requests: Sequence[tuple[int, Append]], max_bytes: int) -> Iterator[list[tuple[int, Append]]]:
    """Groups consecutive requests that can travel as one batch."""
    group: dict[int, Append] = {}
    size = 0
    kind = None
    for partition, request in requests:
        request_kind = request.version, request.stamps is None
        size += request.size + request.rows * _ROW_BYTES
        if group and (partition in group or request_kind != kind or size > max_bytes):
            yield list(group.items())
            group = {}
            size = request.size + request.rows * _ROW_BYTES
        group[partition] = request
        kind = request_kind
    yield list(group.items())


class RemoteTopicLog(TopicLog):
    is_remote = True

    def __init__(self, session: ClientSession, row: TopicRow) -> None:
        self._session = session
        self._id = row.id
        self._name = row.name
        self.append_bytes = session.append_bytes
        self.shared_calls = session.shared_calls

    def _ask(self, name: str, **args: Any) -> Any:
        return self._session.connection.ask(name, topic_id=self._id, **args)

    def row(self) -> TopicRow:
        return unpack_topic(self._ask("topic_by_id"))

    def is_stale(self, row: TopicRow) -> bool:
        return True  # asking would cost as much as fetching the row

    def now_us(self) -> int:
        return now_us() + self._session.clock_offset_us

    @property
    def reader(self) -> RemoteReader:
        return RemoteReader(self._session, self._id, self._name)

    def appender(self, partition: int) -> RemoteAppender:
        return RemoteAppender(self._session.streams, self._id, self._name, partition)

    def append(self, partition: int, request: Append) -> None:
        if not self._append_rows([(partition, request)], request.partition_count):
            self._append_batch([(partition, request)], request.partition_count)

    def append_topics(self, writes: Mapping[TopicLog, TopicAppend]) -> None:
        sent_writes = send_rows(self._session, writes.values())
        for log in (log for log, write in writes.items() if write not in sent_writes):
            if any(isinstance(write.error, BrokerUnavailable) for write in writes.values()):
                return  # the rest are not attempted, because each would wait for the broker again
            super().append_topics({log: writes[log]})

    def _append_rows(self, requests: Sequence[tuple[int, Append]], partition_count: int) -> bool:
        """`append_all` for small requests. Returns False if they must travel as Arrow batches."""
        write = TopicAppend(self._id, self._name, requests, partition_count)
        is_sent = bool(send_rows(self._session, [write]))
        if write.error is not None:
            raise write.error
        return is_sent

    def _append_batch(self, requests: Sequence[tuple[int, Append]], partition_count: int) -> None:
        self._undo_rounding([request for _, request in requests])
        self._session.streams.append_batch(self._id, self._name, requests, partition_count)

    def append_all(self, requests: Sequence[tuple[int, Append]], partition_count: int) -> None:
        """Appends (partition, request) pairs, with as few messages as possible."""
        if len(requests) < 2:
            super().append_all(requests, partition_count)
            return
        if self._append_rows(requests, partition_count):
            return
        self._undo_rounding([request for _, request in requests])
        for group in _group_into_messages(requests, self.append_bytes // 2):  # encoding adds to the estimated sizes
            try:
                if len(group) > 1:
                    self._session.streams.append_batch(self._id, self._name, group, partition_count)
                else:
                    super().append_all(group, partition_count)
            except JjqError as error:
                # If any request has an offset, the broker has already named the failed partitions.
                if all(request.offset < 0 for _, request in group):
                    for _, request in group:
                        request.error = error
                raise
            # Only the first message checks the partition count. Partitions that are added later do not affect this
            # push.
            partition_count = 0

    def _undo_rounding(self, requests: Sequence[Append]) -> None:
        """Converts requests with float32 columns to the topic's newer schema, if there is one.

        Those columns may have been widened. Sending the old type would round the values, which the broker cannot undo.
        """
        rounded_requests = [
            request for request in requests if request.row_format is not None and request.row_format.has_float32
        ]
        row = self.row() if rounded_requests else None
        for request in rounded_requests:
            if row is not None and row.schema_version > request.version:
                request.batch = batch_for(request, physical_schema_of(row.schema), row.schema_version)
                request.version = row.schema_version
                request.row_format = None

    def stage(self, default_partition: int) -> Stage:
        return staging.RemoteStage(self._session, default_partition)

    def commit(self, request: CommitRequest) -> Commit:
        return staging.commit(self._session, request)

    def push_file(self, source: ObjectSource, record: ObjectRecord, push: Callable[..., Position]) -> Position:
        self._session.check_open(write=True)
        metadata = {
            "topic_id": self._id,
            "name": self._name,
            **record._asdict(),
            "value": wire.wrap_value(record.value),
        }
        return objects.push(self._session, source, metadata)

    def offsets(self, topic: TopicState) -> list[PartitionOffsets]:
        offsets = [PartitionOffsets(*bounds) for bounds in self._ask("offsets", pinned=topic._is_pinned)]
        if len(offsets) > topic.partitions:  # the caller may pass them back to this handle
            topic.refresh()
        return offsets

    def offset_for_timestamp(self, topic: TopicState, ts_us: int) -> dict[int, int | None]:
        return dict(self._ask("offset_for_timestamp", ts_us=ts_us))

    def resolve(
        self, topic: TopicState, position: Any, end: bool, partitions: Sequence[int] | None, closed: bool
    ) -> dict[int, int]:
        numbers = None if partitions is None else list(partitions)
        reply = self._ask(
            "resolve",
            position=wire.pack_start(position),
            end=end,
            partitions=numbers,
            closed=closed,
            pinned=topic._is_pinned,
        )
        return dict(reply)

    def past_state(self, topic: TopicState, ts_us: int) -> PastState:
        reply = self._ask("past_state", ts_us=ts_us, pinned=topic._is_pinned)
        return PastState(*(reply[name] for name in PastState._fields))

    def versions(self, count: int | None = None, newest: int | None = None) -> list[Version]:
        reply = self._ask("versions", count=count, newest=newest)
        entries = (entry | {"places": tuple(map(tuple, entry["places"]))} for entry in reply)
        return [Version(*(entry[field.name] for field in fields(Version))) for entry in entries]

    def find_replaced(self, by: ReplacedBy, value: str | int) -> list[str]:
        return list(self._ask("find_replaced", by=by, value=value))

    def version_details(self, oldest: int = 0, statement_id: str | None = None) -> dict[int, WriteDetails]:
        rows = self._ask("version_details", oldest=oldest, statement_id=statement_id)
        return {number: WriteDetails(*values) for number, *values in rows}

    def feed_versions(
        self, after: int | Mapping[int, int], count: int, *, record: bool = False, with_times: bool = False
    ) -> FeedPage:
        position = after if isinstance(after, int) else list(after.items())
        before, later, times = self._ask("feed_versions", after=position, count=count, record=record, times=with_times)
        return FeedPage(before and FeedVersion(*before), [FeedVersion(*row) for row in later], list(map(tuple, times)))

    def visible_ends(self, ts_us: int) -> tuple[list[int], bool]:
        end_offsets, is_exact = self._ask("visible_ends", ts_us=ts_us)
        return end_offsets, is_exact

    def failovers(self) -> list[Failover]:
        return [Failover(*times) for times in self._ask("failovers")]

    def for_topic(self, row: TopicRow) -> TopicLog:
        return RemoteTopicLog(self._session, row)

    def current_row(self) -> TopicRow | None:
        with contextlib.suppress(TopicNotFound, Forbidden):
            return unpack_topic(self._session.connection.ask("topic", name=visible_name(self._name)))
        return None

    def begin_copy(
        self,
        copied_partitions: Sequence[CopiedPartition],
        removed: int | None,
        is_strict: bool,
        block_count: int | None = None,
        blocks: Sequence[ChangedBlock] = (),
    ) -> None:
        self._ask(
            "begin_copy",
            copied=list(map(list, copied_partitions)),
            removed=removed,
            is_strict=is_strict,
            block_count=block_count,
            blocks=[block.to_fields() for block in blocks],
        )

    def add_changed_blocks(self, blocks: Sequence[ChangedBlock]) -> None:
        self._ask("add_changed_blocks", blocks=[block.to_fields() for block in blocks])

    def changed_ranges(self) -> list[ChangedRange] | None:
        rows = self._ask("changed_ranges")
        return None if rows is None else [ChangedRange(*row) for row in rows]

    def changed_blocks(self, ranges: Sequence[ChangedRange]) -> list[ChangedBlock]:
        rows = self._ask("changed_blocks", ranges=list(map(list, ranges)))
        return [ChangedBlock.from_fields(row) for row in rows]

    def note_backdated(self, offset_ranges: Sequence[BackdatedRange], if_carried: bool) -> None:
        self._ask("note_backdated", spans=list(map(list, offset_ranges)), if_carried=if_carried)

    def set_following(self, subscriber: str, follows: bool, stream: StreamState | None) -> None:
        stream_text = None if stream is None else stream.to_text()
        self._session.connection.act(
            "set_following", topic_id=self._id, subscriber=subscriber, follows=follows, stream=stream_text
        )

    def read_range(self, start: Any, end: Any, **selection: Any) -> tuple[dict[int, int], pa.RecordBatchReader]:
        """Returns the first offset to be read in each partition, and a reader of the records from `start` to `end`."""
        command = {"topic_id": self._id, "start": wire.pack_start(start), "end": wire.pack_start(end), **selection}
        connection = self._session.connection
        descriptor = flight.FlightDescriptor.for_command(wire.encode_request(command))
        info = connection.call_with_retries(
            lambda client, _: client.get_flight_info(descriptor, connection.options(60.0))
        )
        schema = info.schema
        ticket = Ticket.unpack(info.endpoints[0].ticket.ticket)
        # The order is reversed so that each partition keeps the start of its first range.
        start_offsets = {offsets.partition: offsets.start for offsets in reversed(ticket.ranges)}
        return start_offsets, pa.RecordBatchReader.from_batches(schema, read_ticket(connection, ticket, schema))

    def reads_tables(self, *, skip: bool) -> bool:
        return not skip  # a scan logs what it skips in the caller's process

    def snapshots(self) -> list[TableSnapshot]:
        return [snapshot for snapshot, _ in self.sized_snapshots()]

    def sized_snapshots(self) -> list[tuple[TableSnapshot, int]]:
        field_names = [column.name for column in fields(TableSnapshot)]
        rows = self._ask("table_snapshots")
        return [(TableSnapshot(*map(row.get, field_names)), row["counted_bytes"]) for row in rows]

    def read_table(self, topic: Any, request: TableRead) -> Iterator[pa.RecordBatch]:
        return table_stream.read_table(self._session.connection, self._id, request)

    def read_keys(self, topic: Any, request: KeyRead) -> list[pa.RecordBatch] | None:
        return key_reads.read_keys(self._session, request)

    def outlines(self, topic: Any, snapshots: Sequence[str], columns: Sequence[str]) -> dict[str, Outline]:
        return {
            uuid: [(offset, rows, list(map(_unpack_bounds, bounds))) for offset, rows, bounds in batches]
            for uuid, batches in self._ask("snapshot_outlines", snapshots=list(snapshots), columns=list(columns))
        }

    def segments(self, topic: TopicState, partition: int | None) -> list[SegmentInfo]:
        return [SegmentInfo(**row) for row in self._ask("segments", partition=partition, pinned=topic._is_pinned)]

    def describe(self, topic: TopicState) -> dict[str, Any]:
        return dict(self._ask("describe", pinned=topic._is_pinned))

    def directory(self, partition: int) -> Path:
        raise embedded_only(f"the directory of topic {self._name!r}")

    def is_paused(self) -> bool:
        return bool(self._ask("topic_is_paused"))

    def set_paused(self, paused: bool) -> None:
        self._session.connection.act("pause_topic", topic_id=self._id, paused=paused)

    def empty(self, topic: TopicState) -> None:
        topic.refresh()  # the broker would also empty a topic that has been renamed
        self._session.connection.act("empty_topic", topic_id=self._id)

    def is_short_of_space(self) -> bool:
        return bool(self._session.connection.act("must_trim_first", topic_id=self._id))

    def delete_backdated(self, topic: TopicState, times: Mapping[int, str]) -> None:
        self._session.delete_backdated(topic, times)

    def trim(self, topic: TopicState, offsets: Mapping[int, int]) -> dict[int, int]:
        connection = self._session.connection
        return dict(connection.act("trim_topic", answer_s=_TRIM_S, topic_id=self._id, offsets=list(offsets.items())))


class RemoteReader:
    """Implements `TopicReader`."""

    def __init__(self, session: ClientSession, topic_id: str, name: str) -> None:
        self._connection = session.connection
        self._topic_id = topic_id
        self._name = visible_name(name)
        self._direct_reader = session.direct_reader
        self._wants_files = session.direct_reader.files is not None  # direct reads need segment details in the plan

    def plan(
        self, partition: int, start: int, end: int, *, lineage: int | None = None, skip_lost: bool = False
    ) -> list[Slice]:
        return self._unpack_slices(
            self._ask(
                "plan",
                partition=partition,
                start=start,
                end=end,
                lineage=lineage,
                skip_lost=skip_lost,
                files=self._wants_files,
            )
        )

    def offsets(self, partition: int) -> PartitionOffsets:
        return PartitionOffsets(*self._ask("offsets")[partition])

    def plan_all(self, ranges: Sequence[Sequence[int]]) -> list[list[Slice] | None]:
        plans: list[list[Slice] | None] = []
        for range_batch in itertools.batched(ranges, _PLANNED_AT_ONCE, strict=False):
            reply = self._ask("plan_all", ranges=list(range_batch), files=self._wants_files)
            plans += [None if plan is None else self._unpack_slices(plan) for plan in reply]
        return plans

    def _ask(self, name: str, **args: Any) -> Any:
        return self._connection.ask(name, topic_id=self._topic_id, **args)

    def _unpack_slices(self, packed: Sequence[Sequence[Any]]) -> list[Slice]:
        return [self._unpack_slice(*row) for row in packed]

    def _unpack_slice(self, partition: int, start: int, end: int, lineage: int, size: int, file: Any = None) -> Slice:
        segment, url = (segment_from_json(file), file.get("cold_url") or file.get("pack_url")) if file else (None, None)
        return Slice(self._topic_id, self._name, partition, start, end, lineage, size, segment, cold_url=url)

    def read(
        self, slices: Sequence[Slice], user: pa.Schema, metadata: Sequence[str] = (), target_bytes: int = BATCH_BYTES
    ) -> Iterator[pa.RecordBatch]:
        ticket = Ticket(self._topic_id, wire.ranges_of(slices), user, tuple(metadata), target_bytes)
        return read_ticket(self._connection, ticket, output_schema(user, metadata))

    def seek_time(self, partition: int, ts: int) -> int | None:
        ((_, reply),) = self._ask("offset_for_timestamp", ts_us=ts, partition=partition)
        offset: int | None = reply
        return offset

    def check_lineage(self, partition: int, offset: int, lineage: int) -> int | None:
        first_reused: int | None = self._ask("check_lineage", partition=partition, offset=offset, lineage=lineage)
        return first_reused

    def within(self, slices: Sequence[Slice], since: int, until: int) -> list[Slice]:
        if not slices:
            return []
        since_us, until_us = (max(-MAX_INT, min(time_us, MAX_INT)) for time_us in (since, until))
        return self._unpack_slices(
            self._ask("within", ranges=_pack_ranges(slices), since=since_us, until=until_us, files=self._wants_files)
        )

    def where(self, slices: Sequence[Slice], tests: Sequence[ColumnTest]) -> list[Slice]:
        """Returns the slices without the offset ranges whose min/max statistics rule out a row that passes `tests`."""
        columns = sorted({test.column for test in tests})
        if not slices or not columns:
            return list(slices)
        # File statistics keep or drop most slices. Only the others need the statistics of their batches.
        excluded_ranges, undecided_ranges = self._classify_ranges(slices, tests, columns, batches=False)
        if undecided_slices := [
            *_slices_inside(log_slice, undecided_ranges.get(log_slice.partition, ())) for log_slice in slices
        ]:
            for partition, ranges in self._classify_ranges(undecided_slices, tests, columns, batches=True)[0].items():
                excluded_ranges[partition] = sorted([*excluded_ranges.get(partition, ()), *ranges])
        return [*_slices_outside(log_slice, excluded_ranges.get(log_slice.partition, ())) for log_slice in slices]

    def matching(self, slices: Sequence[Slice], probe: Probe) -> list[Slice]:
        return self._direct_reader.matching(slices, probe)

    def _classify_ranges(
        self, slices: Sequence[Slice], tests: Sequence[ColumnTest], columns: Sequence[str], *, batches: bool
    ) -> tuple[_OffsetRanges, _OffsetRanges]:
        """Returns the ranges in which no row passes the tests, and the ranges that the statistics cannot decide.

        With `batches`, the statistics are per batch instead of per file.
        """
        ranges_by_verdict: dict[bool | None, _OffsetRanges] = {False: {}, None: {}, True: {}}
        for slice_batch in itertools.batched(slices, _PRUNED_AT_ONCE, strict=False):
            for partition, start, end, bounds in self.bounds(slice_batch, columns, batches=batches):
                passes = decide_from_statistics(tests, dict(zip(columns, bounds, strict=True)))
                ranges_by_verdict[passes].setdefault(partition, []).append((start, end))
        return ranges_by_verdict[False], ranges_by_verdict[None]

    def bounds(
        self, slices: Sequence[Slice], names: Sequence[str], *, batches: bool
    ) -> Iterator[tuple[int, int, int, tuple[Bounds | None, ...]]]:
        reply = self._ask("bounds", ranges=_pack_ranges(slices), columns=list(names), batches=batches)
        for partition, start, end, bounds in reply:
            yield partition, start, end, tuple(map(_unpack_bounds, bounds))

    def close(self) -> None:
        """Does nothing, because a remote reader keeps nothing open."""


def _unpack_bounds(packed: Sequence[Any] | None) -> Bounds | None:
    return None if packed is None else Bounds(*packed)


def _pack_ranges(slices: Sequence[Slice]) -> list[list[int]]:
    return [[offsets.partition, offsets.start, offsets.end, offsets.lineage] for offsets in wire.ranges_of(slices)]


def _slices_inside(whole_slice: Slice, offset_ranges: Sequence[tuple[int, int]]) -> list[Slice]:
    """Returns the subslices that lie inside the ordered `offset_ranges`."""
    first_index = bisect.bisect_right(offset_ranges, whole_slice.start, key=lambda offset_range: offset_range[1])
    return intersect([whole_slice], offset_ranges[first_index : bisect.bisect_left(offset_ranges, (whole_slice.end,))])


def _slices_outside(whole_slice: Slice, holes: Sequence[tuple[int, int]]) -> Iterator[Slice]:
    """Yields the subslices that lie outside the ordered ranges `holes`."""
    offset = whole_slice.start
    # An empty hole at the end makes the loop yield the rows after the last real hole.
    for hole_start, hole_end in [
        *offset_ranges_of(_slices_inside(whole_slice, holes)),
        (whole_slice.end, whole_slice.end),
    ]:
        if offset < min(hole_start, whole_slice.end):
            yield whole_slice.part(offset, min(hole_start, whole_slice.end))
        offset = max(offset, hole_end)
