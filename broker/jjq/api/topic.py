"""The public handle for pushing to a topic and reading it."""

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple, SupportsIndex, Unpack

import pyarrow as pa

from jjq.access import append, row_keys, shared_pushes
from jjq.access.data_loss import (
    check_on_data_loss,
    plan_or_raise,
    plan_skipping_loss,
    read_skipping_loss,
    resolve_skipping_loss,
    skips_loss,
)
from jjq.access.objects import ObjectRecord, ObjectSource, record_of
from jjq.access.read_point import ReadPoint
from jjq.access.shared_pushes import PushTarget, take_push
from jjq.access.topic_log import TopicLog, TopicReader
from jjq.access.topic_state import Headers, Timestamp
from jjq.api import first_rows, notebook, polars_scan
from jjq.api.handle import HidesInternals
from jjq.api.options import PushManyOptions, ReadOptions, TableOptions
from jjq.base.checks import check_bool, check_int, check_version
from jjq.base.clock import check_seek_time_us
from jjq.base.process_bound import ProcessBound
from jjq.base.single_columns import unwrap_column
from jjq.base.suggestions import add_key_hint, check_keywords, suggest_keywords
from jjq.columns.buffers import Key, key_to_bytes
from jjq.columns.copying import copy_rows, copy_value
from jjq.columns.declared_key import DELETED
from jjq.columns.deferral import Delay, pin_delay
from jjq.columns.records import METADATA, to_frame, to_records
from jjq.columns.schema import RAW_SCHEMA
from jjq.errors import InvalidArgument, TopicDeleted
from jjq.filters.escapes import warn_of_unknown_escape
from jjq.filters.parameters import Params, bind
from jjq.format.changed_offsets import ChangedBlock, ChangedRange
from jjq.format.codec import NO_PRODUCER
from jjq.format.projection import output_schema
from jjq.format.requests import MorePartitions
from jjq.format.sealed import BATCH_BYTES
from jjq.history.continuation import CopiedPartition
from jjq.history.stream_state import StreamState
from jjq.history.swap_record import BackdatedRange
from jjq.history.versions import Version, WriteDetails, check_statement_id
from jjq.model import (
    PartitionOffsets,
    Position,
    Positions,
    Record,
    SegmentInfo,
    Slice,
    TopicRow,
    make_position,
)
from jjq.scans import default_rows, shared_lookups
from jjq.scans.backdated import OffsetInterval, offset_ranges_by_time, plan_offset_ranges
from jjq.scans.feed_reading import plan_feed
from jjq.scans.listing import list_versions, warn_of_newer_records
from jjq.scans.lookups import ordered_rows
from jjq.scans.planning import omitted_base_rows
from jjq.scans.reading import open_scan, resolve_and_check
from jjq.scans.scan import Scan, check_selection
from jjq.scans.shared_lookups import Lookup
from jjq.scans.source import LogAccess, TableSource
from jjq.scans.trims import delete_backdated, plan_trim
from jjq.start import ReadPosition, check_order

_READ_KEYWORDS = ("start", "end", *ReadOptions.__annotations__)


class _ReadPlan(NamedTuple):
    columns: pa.Schema
    metadata: tuple[str, ...]
    slices: list[Slice]
    start_offsets: dict[int, int]  # the first offset to read, by partition


@suggest_keywords("change_feed", "get", "get_many", "push_file", "push_many", "push_table", "read")
class Topic(HidesInternals, TableSource, PushTarget, ProcessBound):
    """A thread-safe handle for one topic. It is bound to the topic's `id`, not to a name that may be reused.

    After a correction of some rows, its next push or read moves it to the corrected topic.
    """

    _internal = frozenset({
        "catch_up", "catch_up_with", "check_metadata", "check_partition", "check_partitions",
        "check_producer_timestamps", "check_records", "check_size", "choose", "deletion", "directory", "most_at_once",
        "plain", "past_state", "plan_read", "read_table", "reader", "refresh_before_rounding",
        "retry_schema", "row", "select", "sized_snapshots", "snapshot_outlines", "stamps", "table_snapshots",
        "uses_snapshots", "pinned", "set_following",
        "refresh_for_write", "stay", "successor_row", "begin_copy", "add_changed_blocks",
        "changed_ranges", "changed_blocks",
        "feed_versions", "visible_ends", "note_backdated", "version_details", "check_delay",
    })  # fmt: skip

    def __init__(self, log: TopicLog, row: TopicRow) -> None:
        super().__init__(log, row)
        self._log = log

    def __repr__(self) -> str:
        columns = "no schema" if self.schema is None else f"{len(self.schema)} columns"
        noun = "partitions" if self.partitions > 1 else "partition"
        return f"<Topic {self.name!r} {self.partitions} {noun}, {columns}>"

    def _repr_html_(self) -> str:
        return notebook.render(self, self._html_tables)

    def _html_tables(self) -> Iterator[str]:
        self.refresh()
        if self.schema is not None:
            yield notebook.columns_table(self.schema, self.key)
        offsets = self.offsets()
        yield notebook.offsets_table(offsets)
        preview_bounds = next((bounds for bounds in offsets if bounds.end > bounds.start), None)
        if preview_bounds is not None:
            start = max(preview_bounds.start, preview_bounds.end - notebook.PREVIEW_RECORDS)
            slices = self._plan(preview_bounds.partition, start, preview_bounds.end)
            records = list(self.records(slices))
            columns = None if self.schema is None else self.schema.names
            yield notebook.records_table(preview_bounds.partition, columns, records)

    def directory(self, partition: int) -> Path:
        return self._log.directory(partition)

    def push(
        self,
        value: Any,
        *,
        key: Key = None,
        headers: Headers = None,
        timestamp: Timestamp = None,
        partition: int | None = None,
        delay: Delay = None,
    ) -> Position:
        """Appends one record. Returns its position once it is as durable as the topic's `sync` setting promises.

        `value` is bytes, str or None (a tombstone), or, if the topic has a schema, a mapping, dataclass or pydantic
        model. An integer or UUID key is stored as its text. A keyed topic takes the key from the row.

        Unless `partition` is given, the key selects it (CRC32C modulo partitions); without either, partitions rotate.
        `timestamp` (an aware datetime or microseconds) requires producer timestamps. `delay` postpones delivery by
        channels only. It is seconds, a timedelta, or the aware datetime at which it ends.

        Raises InvalidArgument, SchemaMismatch, RecordTooLarge, TopicDeleted or StoreError. Nothing was appended unless
        the error's `outcome` says otherwise.
        """
        if self._log.is_remote:  # the threads of an embedded store share their writes by group commit
            return shared_pushes.send(take_push(self, value, key, headers, timestamp, partition, delay))
        return self._push_alone(value, key, headers, timestamp, partition, delay)

    def _push_alone(
        self, value: Any, key: Key, headers: Headers, timestamp: Timestamp, partition: int | None, delay: Delay
    ) -> Position:
        key_size = 0
        key_bytes = None
        if key is not None:
            key_bytes = key_to_bytes(key)
            key_size = len(key_bytes)
        if type(value) is str and self._plain_bytes >= 0:
            value = self.plain(value)
        if (
            headers is None
            and timestamp is None
            and delay is None
            and type(value) is bytes
            and len(value) + key_size <= self._plain_bytes
        ):
            # Fast path: a plain value needs none of the checks in `append.build_request`.
            row = self._row
            if partition is None and row.partitions == 1:
                destination = 0
                partition_count = 1
            else:
                destination, partition_count = self.choose(partition, key_bytes)
            try:
                offset, timestamp_us = self._log.appender(destination).append_value(
                    row.schema_version, value, partition_count, key_bytes, NO_PRODUCER, row.name
                )
            except MorePartitions:
                self.refresh_for_write()
            except TopicDeleted as error:  # the general path switches to the corrected topic
                if error.outcome is not None:
                    raise
            else:
                return make_position((destination, offset, timestamp_us))
        if partition is not None:
            self.check_partition(partition, for_write=True)
        if delay is not None:
            self._refresh_delay_limit()
        pairs = shared_pushes.header_lists(self, headers, delay)
        request = append.single_request(self, value, key_bytes, pairs, timestamp)
        return shared_pushes.append_single(self, request, partition)

    def delete(
        self, key: Any, *, headers: Headers = None, timestamp: Timestamp = None, partition: int | None = None
    ) -> Position:
        """Appends a record that removes a key from latest-by-key reads. Earlier records of the key remain.

        In a keyed topic, `key` is a row with at least the key columns, or the key's value (a tuple for several
        columns), and the record has `_deleted` set. With `sequence_by`, it must be a row that has that column too.
        Without a schema, `key` is a record key and the value is null. `partition` is as in `push`.
        """
        value, record_key = self.deletion(key)
        return self.push(value, key=record_key, headers=headers, timestamp=timestamp, partition=partition)

    def delete_many(self, keys: Iterable[Any], *, partition: int | None = None, atomic: bool = False) -> Positions:
        """`delete` for several keys, or for the rows of a table or frame, with the guarantees of `push_many`."""
        pairs = [self.deletion(key) for key in row_keys.list_keys(self, keys, "delete")]
        values = [value for value, _ in pairs]
        record_keys = [key for _, key in pairs]
        return self.push_many(values, keys=record_keys, partition=partition, atomic=atomic)

    def deletion(self, key: Any) -> tuple[Any, bytes | None]:
        """The value and record key of a delete."""
        if self.schema is None:
            return None, key_to_bytes(key)
        if not self.key:
            self.refresh_for_write()  # raises TopicDeleted if a keyed copy has replaced the topic
            raise InvalidArgument(
                f"topic {self.name!r} has a schema but no declared key, so it cannot hold deletes",
                hint=add_key_hint(self.name),
            )
        return {**row_keys.as_row(self, key), DELETED: True}, None

    def push_file(
        self,
        source: ObjectSource,
        value: Any = None,
        *,
        key: Key = None,
        headers: Headers = None,
        timestamp: Timestamp = None,
        partition: int | None = None,
    ) -> Position:
        """Stores a large object and pushes a record that refers to it. `source` is a path, bytes or a binary file.

        Equal objects are stored once, and removed with the last referring record. `Store.open_object` verifies and
        reads one. `value` is the record's value, by default the file name.
        """
        self.refresh_for_write(if_stale=True)
        value, pairs = record_of(self, source, value, headers)
        key_bytes = None if key is None else key_to_bytes(key)
        record = ObjectRecord(value, key_bytes, pairs, timestamp, partition)
        return self._log.push_file(source, record, self.push)

    def push_many(
        self,
        values: Sequence[Any],
        *,
        keys: Sequence[Key] | None = None,
        headers: Sequence[Headers] | None = None,
        timestamps: Sequence[Timestamp] | None = None,
        partition: int | None = None,
        atomic: bool = False,
        delay: Delay = None,
    ) -> Positions:
        """Appends records, atomically within each partition. Records without keys all go to one partition.

        `delay` is as in `push`. `atomic=True` makes the push atomic across partitions.
        Otherwise it can fail after some partitions were written. That error is not `retryable`: its `written` has their
        offsets, and its `unwritten` the indexes of the values to push again.
        """
        return append.push_many(
            self,
            self._log,
            values,
            keys=keys,
            headers=headers,
            timestamps=timestamps,
            partition=partition,
            atomic=atomic,
            delay=delay,
        )

    async def apush(
        self,
        value: Any,
        *,
        key: Key = None,
        headers: Headers = None,
        timestamp: Timestamp = None,
        partition: int | None = None,
        delay: Delay = None,
    ) -> Position:
        """The awaitable form of `push`. Concurrent calls share a write. Cancelling it does not undo the push."""
        return await shared_pushes.asend(take_push(self, value, key, headers, timestamp, partition, delay))

    async def apush_many(self, values: Sequence[Any], **options: Unpack[PushManyOptions]) -> Positions:
        """The awaitable form of `push_many`. Cancelling it does not undo the push."""
        values = copy_value(values) if self.schema is None else copy_rows(values, self.schema)
        options = copy_value(options)
        if options.get("delay"):
            options["delay"] = pin_delay(options["delay"], self._log.now_us())
        if self.config.timestamps == "producer":
            options["timestamps"] = append.fill_timestamps(options.get("timestamps"), values, self._log.now_us())
        return await self._log.shared_calls.acall_unshared(self.name, lambda: self.push_many(values, **options))

    def push_table(
        self,
        data: Any,
        *,
        key: str | None = None,
        partition: int | None = None,
        timestamp: str | None = None,
        writer_id: str | None = None,
        batch_id: int | None = None,
        merge_schema: bool = False,
    ) -> Positions:
        """Appends an Arrow table, batch or reader, a pandas or Polars frame, or any Arrow C stream.

        `key` and `timestamp` name columns. With `writer_id` and `batch_id`, the push takes effect once, however often
        it is repeated. Such pushes and large ones are atomic across partitions. Others are atomic within each partition
        and report a partial failure like `push_many`.

        `merge_schema` adds columns and nested fields and widens types as the data requires, in the same transaction.
        If `data` is a topic, the rows of its base and all later records are copied, including deletes.
        """
        if isinstance(data, Topic):
            data = data._records_to_copy()
        return append.push_table(
            self,
            self._log,
            data,
            key=key,
            partition=partition,
            timestamp=timestamp,
            writer_id=writer_id,
            batch_id=batch_id,
            merge_schema=check_bool(merge_schema, "merge_schema"),
        )

    def _records_to_copy(self) -> pa.Table:
        """What a push of this topic to another writes. Its Arrow stream would leave out a keyed topic's deletes."""
        self.refresh()
        return self.read().read_all()

    @property
    def reader(self) -> TopicReader:
        return self._log.reader

    def offsets(self) -> list[PartitionOffsets]:
        """The current offsets `[start, end)` of each partition."""
        return self._on_one_topic(lambda: self._log.offsets(self))

    def offset_for_timestamp(self, ts_us: int) -> dict[int, int | None]:
        """For each partition, the first offset with a timestamp of at least `ts_us` microseconds, or None."""
        check_seek_time_us(ts_us)  # only checks the argument
        return self._log.offset_for_timestamp(self, ts_us)

    def resolve(
        self,
        position: ReadPosition,
        *,
        end: bool = False,
        partitions: Sequence[int] | None = None,
        closed: bool = False,
    ) -> dict[int, int]:
        """Converts a start, or an exclusive `end`, to an offset in each of `partitions`; see `jjq.start`.

        A time after the last record means the end. Partitions missing from a mapping start at their earliest offset or
        end at their latest. `closed` ignores the active file, for callers that cannot read it. Raises OffsetOutOfRange.
        """
        end = check_bool(end, "end")
        closed = check_bool(closed, "closed")
        partitions = unwrap_column(partitions, "partitions must be a list of numbers")
        return self._on_one_topic(lambda: self._log.resolve(self, position, end, partitions, closed))

    def plan(
        self, partition: int, start: int, end: int, lineage: int | None = None, *, skip_lost: bool = False
    ) -> list[Slice]:
        """Slices that cover the offsets `[start, end)` of a partition; see `TopicReader.plan`."""
        check_int(start, "start")
        check_int(end, "end")
        if lineage is not None:
            check_int(lineage, "lineage")
        self._check_offsets(start, end, partitions=[partition])
        return self._plan(partition, start, end, lineage, skip_lost=check_bool(skip_lost, "skip_lost"))

    def read(
        self,
        start: ReadPosition = "earliest",
        end: ReadPosition = "latest",
        columns: Iterable[str] | None = None,
        metadata: Iterable[str] | None = None,
        partitions: Iterable[int] | None = None,
        on_data_loss: str = "error",
        *,
        latest_by_key: bool = False,
        where: str | None = None,
        params: Params = None,
        version: SupportsIndex | None = None,
    ) -> pa.RecordBatchReader:
        """Reads from `start` up to `end`, one partition after another. `latest` means the end at the time of the call.

        Only `columns` are read from the files. `metadata` adds any of `_topic`, `_partition`, `_offset`, `_timestamp`,
        `_key` and `_headers`. It defaults to none with a schema, and otherwise to `_partition`, `_offset`, `_timestamp`
        and `_key`. DuckDB and Polars accept the result directly; for pandas, use `to_pandas`.

        Reversed offsets raise InvalidArgument and missing records DataLoss, before any row is returned. Damage raises
        DamagedSegment when it is reached. With on_data_loss="skip", missing and damaged ranges, including a missing
        active file, are skipped and logged to `jjq.topic`.

        A keyed topic's rows always have the column `_deleted`. With `latest_by_key`, the result is instead the table as
        of `end`: the last record of each key, unless that is a delete. With producer timestamps, a time as `end` selects
        all records from before it, in whatever order they arrived. The read raises DataLoss if earlier records have
        expired, and KeyMoved if an undeclared key is in several partitions. Without `latest_by_key`, a read from
        `earliest` begins with the rows of the base that a `history` or a vacuum has left. A time within that base raises DataLoss.

        `where` is a SQL predicate on columns and metadata, such as `"country = 'NO' AND total > 100"`. Files and batches
        that cannot match are not read. With `latest_by_key`, it selects among the current rows. `params` is a list of
        values for its placeholders `?`, or a dict for `$name`.

        `version` is a number from `versions`, in place of `end`. It raises DataLoss unless all its records remain.
        """
        options = ReadOptions(
            columns=columns,
            metadata=metadata,
            partitions=partitions,
            on_data_loss=on_data_loss,
            latest_by_key=latest_by_key,
            where=where,
            params=params,
            version=version,
        )
        return self._run_scan(self._create_scan(start, end, options), self._read)

    def _create_scan(
        self, start: ReadPosition | ReadPoint, end: ReadPosition | ReadPoint, options: ReadOptions
    ) -> Scan:
        """Checks the types of a read's options, and binds the parameters of its filter."""
        columns, metadata, partitions, where = check_selection(
            options.get("columns"), options.get("metadata"), options.get("partitions"), options.get("where")
        )
        if isinstance(where, str):
            warn_of_unknown_escape(where, self.id)
        where = bind(where, options.get("params"))
        current = check_bool(options.get("latest_by_key", False), "latest_by_key")
        skip = skips_loss(options.get("on_data_loss", "error"))
        given_version = options.get("version")
        version = None if given_version is None else check_version(given_version)
        scan = Scan(self, start, end, columns, metadata, partitions, where, current=current, skip=skip, version=version)
        return replace(scan, with_base=not current and version is None)

    def _run_scan[Result](self, scan: Scan, run: Callable[[Scan], Result]) -> Result:
        """Checks a scan's range and calls `run`. Repeats both if the handle switches to a corrected topic."""

        def check_and_run() -> Result:
            self._check_offsets(scan.end, partitions=scan.partitions)
            self._check_start(scan.start, scan.partitions)
            self._check_ranges(scan.start, scan.end, scan.partitions)
            return run(scan)

        return self._on_one_topic(check_and_run, may_switch=True)

    def _read(self, scan: Scan) -> pa.RecordBatchReader:
        if _is_unfiltered(scan):
            start_offsets, rows = self._read_unfiltered(scan)
            if self._needs_only_log(scan, start_offsets):
                return rows
            rows.close()
        _, rows = open_scan(scan)
        return rows

    def _needs_only_log(self, scan: Scan, start_offsets: Mapping[int, int]) -> bool:
        """Returns whether the log from `start_offsets` is all that a scan asks for, so that it needs no base."""
        partitions = scan.partitions or range(self.partitions)
        # A partition that is read from offset 0 has no base.
        if all(start_offsets.get(partition) == 0 for partition in partitions):
            return True
        return not omitted_base_rows(self.pinned(), scan.start, scan.partitions)

    def _read_unfiltered(self, scan: Scan) -> tuple[dict[int, int], pa.RecordBatchReader]:
        """Opens all records in a scan's range. Returns each partition's first offset, and the rows."""
        # A read that skips losses is always planned here, so that the caller's process logs them.
        if not scan.skip and not self._is_pinned:
            opened_read = self._log.read_range(
                scan.start, scan.end, columns=scan.columns, metadata=scan.metadata, partitions=scan.partitions
            )
            if opened_read:
                return opened_read
        on_data_loss = "skip" if scan.skip else "error"
        read_plan = self._plan_read(scan.start, scan.end, scan.columns, scan.metadata, scan.partitions, on_data_loss)
        read = functools.partial(
            self.reader.read, user=read_plan.columns, metadata=read_plan.metadata, target_bytes=BATCH_BYTES
        )
        if scan.skip:
            batches = read_skipping_loss(self._fixed_handle(), read_plan.slices, read)
        else:
            batches = read(read_plan.slices)
        schema = output_schema(read_plan.columns, read_plan.metadata)
        return read_plan.start_offsets, pa.RecordBatchReader.from_batches(schema, batches)

    def versions(self, limit: int | None = None, *, up_to: int | None = None) -> list[Version]:
        """The table's last `limit` versions `up_to` a number, newest first. They reach past replacements and renames.

        Each commit, correction, replacement and change of schema records one. Without `up_to`, this call first records
        one for any later pushes, so the newest version is the current table. If it may not write, it logs a warning instead.
        """
        if up_to is not None:
            count = None if limit is None else check_int(limit, "limit", 1)
            return self._log.versions(count, check_version(up_to, "up_to"))
        versions, newer_count = list_versions(self, limit, record=True)
        warn_of_newer_records(self.name, newer_count)
        return versions

    def version_details(self, oldest: int = 0, statement_id: str | None = None) -> dict[int, WriteDetails]:
        check_statement_id(statement_id)
        return self._log.version_details(check_int(oldest, "oldest"), statement_id)

    def begin_copy(
        self,
        copied: Sequence[CopiedPartition],
        removed: int | None,
        is_strict: bool,
        block_count: int | None = None,
        blocks: Sequence[ChangedBlock] = (),
    ) -> None:
        self._log.begin_copy(copied, removed, is_strict, block_count, blocks)

    def add_changed_blocks(self, blocks: Sequence[ChangedBlock]) -> None:
        self._log.add_changed_blocks(blocks)

    def changed_ranges(self) -> list[ChangedRange] | None:
        return self._log.changed_ranges()

    def changed_blocks(self, ranges: Sequence[ChangedRange]) -> list[ChangedBlock]:
        return self._log.changed_blocks(ranges)

    def note_backdated(self, spans: Sequence[BackdatedRange], if_carried: bool = False) -> None:
        self._log.note_backdated(spans, if_carried)

    def set_following(self, subscriber: str, follows: bool, stream: StreamState | None = None) -> None:
        self._log.set_following(subscriber, follows, stream)

    def change_feed(
        self,
        start: ReadPosition | ReadPoint = "earliest",
        end: ReadPosition | ReadPoint = "latest",
        columns: Sequence[str] | None = None,
        metadata: Sequence[str] | None = None,
        partitions: Sequence[int] | None = None,
        on_data_loss: str = "error",
        *,
        where: str | None = None,
        params: Params = None,
        starting_version: int | None = None,
        ending_version: int | None = None,
    ) -> pa.RecordBatchReader:
        """Reads how the records from `start` up to `end` changed the table. The arguments are as in `read`.

        The added column `_change_type` is `insert`, `update_preimage`, `update_postimage` or `delete`. A preimage and a
        delete have the row's earlier values, and the metadata of the change. `where` tests each of these rows.

        A record that loses by `sequence_by` or deletes nothing gives no row. The rows of a base, and all appends to a
        topic without a declared key, are inserts. Raises DataLoss if earlier values are gone.

        `metadata` can add `_commit_version` and `_commit_timestamp`. `starting_version` and `ending_version` are
        inclusive, and take the place of `start` and `end`. Those can also be a `ReadPoint`, and a time selects changes
        by when they became visible.

        Without a key, a start at a version, point or time crosses the corrections and replacements since then. Each
        gives its deletes and preimages, and then its inserts and postimages, with the metadata of those rows' records.
        Offsets and "earliest" mean the current topic. Raises DataLoss if a replaced topic is no longer kept, or the
        topic was emptied, or was replaced while it had a key. Raises SchemaMismatch if a column was dropped, renamed or
        narrowed.
        """
        options = ReadOptions(
            columns=columns,
            metadata=metadata,
            partitions=partitions,
            on_data_loss=on_data_loss,
            where=where,
            params=params,
        )
        scan = replace(self._create_scan(start, end, options), changes=True)
        self._check_offsets(start, end, partitions=scan.partitions)
        return plan_feed(scan, starting_version, ending_version).rows

    def table(self, end: ReadPosition = "latest", **options: Unpack[TableOptions]) -> pa.Table:
        """The current rows, or those as of `end`, in memory. It takes the options of a latest-by-key `read`.

        Unlike a reader, the result can be used many times by DuckDB, Polars and pandas. It does not see later changes.
        """
        return self.read(end=end, latest_by_key=True, **options).read_all()

    def get(self, key: Any, *, columns: Sequence[str] | None = None, on_data_loss: str = "error") -> Any:
        """The current row of a key as a dict, or None if it has none. It sees every acknowledged write.

        `key` is as in `delete`. Without a declared key, it is a record key and the whole table is read; without a
        schema, the result is the value. Raises SchemaMismatch if a key column cannot hold the given value.
        """
        return shared_lookups.get(Lookup(self, [key], columns, (), on_data_loss))

    async def aget(self, key: Any, *, columns: Sequence[str] | None = None, on_data_loss: str = "error") -> Any:
        """The awaitable form of `get`. Concurrent calls share a lookup."""
        return await shared_lookups.aget(Lookup(self, [copy_value(key)], copy_value(columns), (), on_data_loss))

    def get_many(
        self,
        keys: Iterable[Any],
        *,
        columns: Sequence[str] | None = None,
        metadata: Sequence[str] | None = None,
        on_data_loss: str = "error",
    ) -> pa.Table:
        """The current rows of those keys that have one, in the order of `keys` and without repeats.

        `keys` is a list or Arrow array of keys as in `get`, or a table or frame with the key columns. The other
        arguments are as in `read`.
        """
        return ordered_rows(self, keys, columns, metadata, on_data_loss)

    async def aget_many(
        self,
        keys: Iterable[Any],
        *,
        columns: Sequence[str] | None = None,
        metadata: Sequence[str] | None = None,
        on_data_loss: str = "error",
    ) -> pa.Table:
        """The awaitable form of `get_many`. Concurrent calls with lists of up to 100 keys share a lookup."""
        lookup = Lookup(self, copy_value(keys), copy_value(columns), copy_value(metadata), on_data_loss)
        return await shared_lookups.aget_many(lookup)

    def plan_read(
        self,
        start: ReadPosition = "earliest",
        end: ReadPosition = "latest",
        columns: Sequence[str] | None = None,
        metadata: Sequence[str] | None = None,
        partitions: Sequence[int] | None = None,
        on_data_loss: str = "error",
    ) -> tuple[pa.Schema, tuple[str, ...], list[Slice]]:
        """The columns, metadata and slices that `read` would use."""
        read_plan = self._plan_read(start, end, columns, metadata, partitions, on_data_loss)
        return read_plan.columns, read_plan.metadata, read_plan.slices

    def _plan_read(
        self, start: Any, end: Any, columns: Any, metadata: Any, partitions: Any, on_data_loss: str
    ) -> _ReadPlan:
        """Resolves a read's range and plans its slices. Starts again if partitions were added meanwhile."""
        raises_on_loss = check_on_data_loss(on_data_loss) == "error"
        plan_partition = plan_or_raise if raises_on_loss else plan_skipping_loss
        resolve = self.resolve if raises_on_loss else functools.partial(resolve_skipping_loss, self)
        # A read of everything has no columns, partitions or offsets to check, so it catches up only once, below.
        is_whole = columns is None and partitions is None and (start, end) == ("earliest", "latest")
        if not is_whole:
            self.catch_up()
            columns = self._with_deleted(columns)
            self.select(columns)  # reports unknown columns before any planning error
        metadata_names = self._metadata_of(metadata)
        read_partitions: Sequence[int] = range(self.partitions)
        if partitions is not None:
            read_partitions = self.check_partitions(partitions)
        check_order(start, end, self.partitions, read_partitions)
        start_offsets = resolve(start, partitions=read_partitions)
        end_offsets = resolve(end, end=True, partitions=read_partitions)
        if is_whole or (partitions is None and not self.key and end == "latest"):
            if is_whole:
                self.catch_up()
            else:
                with contextlib.suppress(TopicDeleted):  # a swap since the first catch-up must not fail the read
                    self.catch_up()
            # A commit may span old and new partitions, and must be read whole.
            if self.partitions != len(read_partitions):
                return self._plan_read(start, end, columns, metadata, partitions, on_data_loss)
        ranges = {
            partition: OffsetInterval(start_offsets[partition], max(start_offsets[partition], end_offsets[partition]))
            for partition in read_partitions
        }
        log = LogAccess(self, skip=not raises_on_loss)
        plans_by_time = plan_offset_ranges(log, offset_ranges_by_time(self, start, end, ranges, skip=log.skip))
        intact_plans = self._log.plan_intact(ranges)
        slices: list[Slice] = []
        for partition in read_partitions:
            if partition in plans_by_time:
                slices += plans_by_time[partition]
            else:
                slices += intact_plans.get(partition) or plan_partition(self, partition, *ranges[partition])
        self.catch_up_with(slices, new_columns=False)
        return _ReadPlan(self.select(columns), metadata_names, slices, start_offsets)

    def count(
        self, start: ReadPosition | None = None, end: ReadPosition = "latest", **options: Unpack[ReadOptions]
    ) -> int:
        """The number of rows. It takes the arguments of `read`, but a keyed topic gives its current rows by default.

        A keyed topic gives its log if there is a `start`, if the options name `_deleted` or `_offset`, or with
        `latest_by_key=False`. A plain count of a log comes from the offsets. Any other reads only the columns that select
        the rows.
        """
        check_keywords("count", options, _READ_KEYWORDS)
        return self._run_on_rows(start, end, options, self._count)

    def _run_on_rows[Result](
        self, start: ReadPosition | None, end: ReadPosition, options: ReadOptions, run: Callable[[Scan], Result]
    ) -> Result:
        """Calls `run` with a scan of the rows that `count` describes."""
        scan = self._create_scan("earliest" if start is None else start, end, options)
        if _has_chosen_rows(scan, start, options):
            return self._run_scan(scan, run)
        return self._run_scan(scan, lambda scan: run(default_rows.as_table(scan)))

    def _count(self, scan: Scan) -> int:
        if scan.columns or scan.metadata:
            resolve_and_check(scan)
        scan = replace(scan, columns=[], metadata=["_partition"])
        read_plan = self._plan_exact_rows(scan)
        if read_plan is not None:
            return sum(log_slice.end - log_slice.start for log_slice in read_plan.slices)
        with self._read(scan) as batches:
            return sum(map(len, batches))

    def head(
        self,
        n: int = 5,
        start: ReadPosition | None = None,
        end: ReadPosition = "latest",
        **options: Unpack[ReadOptions],
    ) -> pa.Table:
        """The first `n` of the rows that `count` counts, as an Arrow table. It stops reading once it has them."""
        check_keywords("head", options, ("n", *_READ_KEYWORDS))
        check_int(n, "n")
        return self._run_on_rows(start, end, options, lambda scan: self._head(scan, n))

    def _head(self, scan: Scan, row_count: int) -> pa.Table:
        read_plan = self._plan_exact_rows(scan)
        if read_plan is None:
            return first_rows.read(self._read(scan), row_count)
        slices = first_rows.cut_slices(read_plan.slices, row_count)  # so that a broker or bucket sends no more
        batches = self.reader.read(slices, read_plan.columns, read_plan.metadata, BATCH_BYTES)
        return pa.Table.from_batches(batches, output_schema(read_plan.columns, read_plan.metadata))

    def _plan_exact_rows(self, scan: Scan) -> _ReadPlan | None:
        """Plans a scan in which each planned offset is a row. Returns None if only reading can find the rows."""
        if scan.skip or not _is_unfiltered(scan):
            return None
        read_plan = self._plan_read(scan.start, scan.end, scan.columns, scan.metadata, scan.partitions, "error")
        return read_plan if self._needs_only_log(scan, read_plan.start_offsets) else None

    def to_pandas(
        self, start: ReadPosition | None = None, end: ReadPosition = "latest", **options: Unpack[ReadOptions]
    ) -> Any:
        """The rows that `count` counts, as a pandas DataFrame. A keyed topic gives its current rows by default."""
        check_keywords("to_pandas", options, _READ_KEYWORDS)
        return to_frame(self._read_rows(start, end, **options).read_all())

    def to_polars(
        self, start: ReadPosition | None = None, end: ReadPosition = "latest", **options: Unpack[ReadOptions]
    ) -> Any:
        """The rows that `count` counts, as a Polars DataFrame. A keyed topic gives its current rows by default."""
        check_keywords("to_polars", options, _READ_KEYWORDS)
        polars = polars_scan.import_polars()
        return polars.DataFrame(self._read_rows(start, end, **options).read_all())

    def scan_polars(
        self, start: ReadPosition | None = None, end: ReadPosition = "latest", **options: Unpack[ReadOptions]
    ) -> Any:
        """`to_polars` as a LazyFrame, which reads only the columns that a query uses and stops at its row limit.

        Simple filters skip files, as `where` does. Each `collect` reads the topic again.
        The frame keeps the columns that the topic has now.
        """
        check_keywords("scan_polars", options, _READ_KEYWORDS)
        scan = self._create_scan("earliest" if start is None else start, end, options)
        if scan.version is None:
            self.refresh()
        # The scan has copies of the caller's lists and parameters, which may change before a `collect`.
        arguments = {**options, "start": start, "end": end, "where": scan.where, "params": None}
        arguments |= {"columns": scan.columns, "metadata": scan.metadata, "partitions": scan.partitions}
        if _has_chosen_rows(scan, start, options):  # a query may not use the column that made the choice
            arguments["latest_by_key"] = scan.current
        return polars_scan.scan(self.name, self._read_rows, arguments)

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """pyarrow, Polars and DuckDB accept a topic as a table. A keyed topic gives its current rows.

        Each use is a new read of all rows and columns.
        """
        self.refresh()
        return self._read_rows().__arrow_c_stream__(requested_schema)

    def __arrow_c_schema__(self) -> object:
        """The schema of the Arrow stream. Without it, DuckDB would use `schema`, which has a keyed topic's `_deleted`."""
        self.refresh()
        columns, metadata = default_rows.as_table(Scan(self)).selection()
        return output_schema(columns, metadata).__arrow_c_schema__()

    def _read_rows(
        self, start: ReadPosition | None = None, end: ReadPosition = "latest", **options: Unpack[ReadOptions]
    ) -> pa.RecordBatchReader:
        return self._run_on_rows(start, end, options, self._read)

    def records(self, slices: Sequence[Slice]) -> Iterator[Record]:
        """Reads slices as individual records."""
        if slices and slices[0].topic_id != self.id and self.row.earlier_ids:  # planned before a correction
            yield from self.pinned(slices[0].topic_id).records(slices)
            return
        self.catch_up_with(slices, new_columns=False)
        schema = RAW_SCHEMA if self.schema is None else self.schema
        for batch in self.reader.read(slices, schema, METADATA, BATCH_BYTES):
            yield from to_records(self.name, batch, self.schema is None)

    def segments(self, partition: int | None = None) -> list[SegmentInfo]:
        """The segments, sorted by partition and offset. Through a broker, paths are relative to its store."""
        if partition is not None:
            partition = self.check_partition(partition)
        return self._log.segments(self, partition)

    def describe(self) -> dict[str, Any]:
        """The ID, settings and schema, with each partition's offsets, record counts and segment counts."""
        self.refresh()
        return self._log.describe(self)

    def empty(self) -> None:
        """Removes all records and replaced topics. Offsets continue from the current end, and subscribers move there."""
        self._log.empty(self)

    def trim(self, before: ReadPosition) -> dict[int, int]:
        """Removes the records before a position, and returns the first offset of every partition.

        `before` is an offset, a time, `-N` to keep the last N records, or a mapping of these by partition; see
        `jjq.start`. As with retention, a consumer that had not read the records reports their loss. `retention_waits`
        does not apply.

        A time removes the rows that `read(end=time)` returns. If an overwrite wrote some of them after newer records,
        they are deleted first, as by `delete_rows`. If that is refused, as with TopicInUse, nothing is removed.

        Raises OffsetOutOfRange, and InvalidArgument for a keyed topic or one with the cleanup policy `compact`.
        """
        self.refresh()
        self._check_offsets(before)
        plan = plan_trim(self, before)
        if not plan.times:
            return self._log.trim(self, plan.offsets)
        delete_backdated(self, plan)
        self._move_to_successor()
        return self._log.trim(self, self.resolve(plan.position))

    @property
    def paused(self) -> bool:
        """Whether delivery by the topic's channels is paused."""
        return self._channels_log().is_paused()

    def pause(self) -> None:
        """Stops delivery by all of the topic's channels until `unpause`, even across restarts. Pushes continue."""
        self._channels_log().set_paused(True)

    def unpause(self) -> None:
        """Resumes delivery by the topic's channels."""
        self._channels_log().set_paused(False)


def _is_unfiltered(scan: Scan) -> bool:
    """Whether a scan returns all records between its start and its end."""
    return not scan.current and scan.where is None and scan.version is None and not scan.as_of


def _has_chosen_rows(scan: Scan, start: ReadPosition | None, options: ReadOptions) -> bool:
    """Whether a call's arguments choose between a keyed topic's current rows and its log."""
    return "latest_by_key" in options or start is not None or default_rows.names_log_column(scan)
