"""A topic's definition as one handle last read it, and the argument checks that depend on it."""

import itertools
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any, Literal, Protocol

import pyarrow as pa

from jjq.base.checks import check_list, short_repr
from jjq.base.clock import check_timestamp_us, format_duration
from jjq.columns.buffers import to_bytes
from jjq.columns.declared_key import DELETED
from jjq.columns.deferral import due_time_us
from jjq.columns.frames import find_oversized_row
from jjq.columns.row_format import CheckedRow, RowFormat
from jjq.columns.schema import METADATA_TYPES, RAW_SCHEMA, describe_unknown_columns
from jjq.errors import Hint, InvalidArgument, RecordTooLarge, SchemaMismatch, TopicDeleted
from jjq.format.codec import crc32c
from jjq.format.kafka_routing import forbids_hashing
from jjq.model import Slice, TopicRow, check_name_is_current

type Headers = Mapping[str, bytes | str | None] | Sequence[tuple[str, bytes | str | None]] | None
type Timestamp = datetime | int | None

DELAY_LIMIT_AGE_S = 1.0  # how long delayed pushes trust the retention that their handle has read


def partition_of(key: bytes, partitions: int) -> int:
    """The partition a key belongs to: CRC32C (RFC 3720) of its bytes modulo the number of partitions."""
    return int(crc32c(key)) % partitions


class DefinitionSource(Protocol):
    def row(self) -> TopicRow:
        """The topic's current definition. Raises TopicDeleted."""

    def is_stale(self, row: TopicRow) -> bool:
        """Whether the topic may have been deleted, or gained partitions, since `row` was read."""

    def now_us(self) -> int:
        """The time on the store's clock."""


class TopicState:
    """The part of `Topic` that neither reads nor writes records."""

    _is_pinned = False  # see `TableSource.pinned`
    _has_delayed_pushes = False  # whether a producer has used the handle with a delay
    _switches: Literal["never", "to write", "to consume"] = "to write"  # see `_switch`

    def __init__(self, source: DefinitionSource, row: TopicRow) -> None:
        self._source = source
        self._row = row
        self._next_partition = itertools.count()
        self._row_format: RowFormat | None = None
        self._set_row(row)

    def _set_row(self, row: TopicRow) -> None:
        """Adopts a definition of the topic, and derives its row format and push limits."""
        if row.stored is not self._row.stored and row.stored == self._row.stored:
            row = replace(row, stored=self._row.stored)  # every lookup refreshes, and parsing the settings is slow
        self.config = row.settings
        if row.id != self._row.id:  # another thread has moved the handle to a successor
            return
        self._row = row
        self._row_read_at = time.monotonic()
        self._forbids_hashing = forbids_hashing(row)
        needs_format = self._row_format is None or self._row_format.version != row.schema_version
        if row.schema is not None and needs_format:
            self._row_format = RowFormat(row.schema, row.schema_version, self.config.key, self.config.sequence_by)
        is_bounded = self.config.ephemeral and self.config.when_full != "drop_oldest"
        self.most_at_once = self.config.max_records if is_bounded else None  # the record limit of one push
        # The size limit of the fast path in `push`, or -1 if the topic needs further checks.
        is_plain = row.schema is None and self.config.timestamps == "broker" and not self.config.ephemeral
        self._record_bytes = min(self.config.max_record_bytes, self.config.max_batch_bytes)
        self._plain_bytes = self._record_bytes if is_plain else -1

    def refresh(self) -> None:
        """Reloads the settings and schema. Raises TopicDeleted."""
        source = self._source
        row = self._row
        try:
            current_row = source.row()
            if current_row.name != row.name and not self._is_pinned:
                check_name_is_current(current_row.id, current_row.name, row.name)
        except TopicDeleted:
            if self._switches != "to consume" or not self._switch(source):
                raise
        else:
            if current_row.name != row.name:  # the handle keeps the name by which it was opened
                current_row = replace(current_row, name=row.name)
            self._set_row(current_row)

    def _is_delay_limit_outdated(self) -> bool:
        """Whether to refresh before a delayed push. An append does not tell the handle of a new retention."""
        return time.monotonic() - self._row_read_at >= DELAY_LIMIT_AGE_S

    def _refresh_delay_limit(self) -> None:
        if self._is_delay_limit_outdated():
            self.refresh_for_write()

    def check_delay(self, delay: object, now_us: int) -> int:
        """Returns when a record's `Delay` ends. Raises InvalidArgument if the record may have expired by then."""
        due_us = due_time_us(delay, now_us)
        limit_us = self.config.unread_age_limit_us
        if limit_us is not None and due_us - now_us >= limit_us:
            self.refresh_for_write()  # the limit may have been raised
            limit_us = self.config.unread_age_limit_us
        if limit_us is not None and due_us - now_us >= limit_us:
            advice = "use a shorter delay, or keep unread records with"
            raise InvalidArgument(
                f"the delay does not end within the retention of topic {self.name!r}, {format_duration(limit_us)}, so "
                "the record would be removed before its delivery",
                topic=self.name,
                hint=Hint(
                    f"{advice} store.alter_topic({self.name!r}, retention_waits=True)",
                    cli=f"{advice} `jjq topic alter {self.name} --retention-waits all`",
                    http=f'{advice} the topic setting "retention_waits": true',
                ),
            )
        return due_us

    def catch_up(self) -> None:
        """Refreshes the handle if partitions were added. Raises TopicDeleted."""
        try:
            is_stale = self._is_pinned or self._source.is_stale(self._row)
        except TopicDeleted:
            if self._switches != "to consume":
                raise
            is_stale = True
        if is_stale:
            self.refresh()

    def _switch(self, source: DefinitionSource) -> bool:
        """Moves the handle from `source` to the topic that continues it after corrections. Returns False if none does.

        Writes do this. A reader's offsets may mean other records there, so it happens for all operations only in the
        handle of a subscriber or channel, whose positions the correction has checked.
        """
        if self._source is source and self._switches != "never" and not self._is_pinned:
            self._move_to_successor()
        return self._source is not source

    def _move_to_successor(self) -> None:
        """Points the handle at the topic's successor, if any. Subclasses that have a log implement this."""

    def refresh_for_write(self, *, if_stale: bool = False) -> None:
        """Reloads the topic's definition, and switches to its successor if a correction has replaced the topic.

        With `if_stale`, it reloads only if the topic may have gained partitions or been deleted.
        """
        source = self._source
        try:
            if if_stale:
                self.catch_up()
            else:
                self.refresh()
        except TopicDeleted:
            if not self._switch(source):
                raise

    def refresh_before_rounding(self) -> None:
        """Refreshes the handle if a write would round numbers to fit a `float` column.

        Another writer may have widened that column, and the numbers must then keep their precision.
        """
        if self._row_format is not None and self._row_format.has_float32:
            self.refresh_for_write()

    def catch_up_with(self, slices: Sequence[Slice], *, new_columns: bool = True) -> None:
        """Refreshes the handle if a slice was written under a newer schema.

        Without `new_columns`, it does so only if the type of a known column has changed.
        """
        has_newer_schema = any(
            log_slice.segment is not None and log_slice.segment.schema_version > self.schema_version
            for log_slice in slices
        )
        if has_newer_schema:
            row = self._source.row()
            known_fields = list(self.schema or ())
            if new_columns or list(row.schema or ())[: len(known_fields)] != known_fields:
                # Keep the handle's name, so that a planned read can finish even if the topic has been replaced.
                self._set_row(replace(row, name=self.name))

    @property
    def row(self) -> TopicRow:
        """The topic's definition at the last refresh."""
        return self._row

    @property
    def id(self) -> str:
        """The unique ID. A topic that is created again under the same name has a new one."""
        return self._row.id

    @property
    def name(self) -> str:
        """The topic's name."""
        return self._row.name

    @property
    def created_at(self) -> int:
        """Microseconds since the epoch."""
        return self._row.created_at

    @property
    def partitions(self) -> int:
        """The partition count at the last refresh."""
        return self._row.partitions

    @property
    def schema(self) -> pa.Schema | None:
        """The topic's own columns, None for a topic of plain values."""
        return self._row.schema

    @property
    def schema_version(self) -> int:
        """A number that grows with each change of the schema."""
        return self._row.schema_version

    @property
    def key(self) -> tuple[str, ...] | None:
        """The columns of the declared key, or None if the topic is not keyed."""
        return self.config.key

    def check_partition(self, partition: object, *, for_write: bool = False) -> int:
        """Returns a valid partition number, after looking for new partitions if needed. Raises InvalidArgument."""
        if type(partition) is int and 0 <= partition < self._row.partitions:
            return partition
        if self._may_be_new_partition(partition):
            if for_write:
                self.refresh_for_write(if_stale=True)
            else:
                self.catch_up()
        return self._check_known_partition(partition)

    def _may_be_new_partition(self, partition: object) -> bool:
        return isinstance(partition, int) and not isinstance(partition, bool) and partition >= self._row.partitions

    def _check_known_partition(self, partition: object) -> int:
        """`check_partition` without asking the store."""
        if isinstance(partition, int) and not isinstance(partition, bool) and 0 <= partition < self._row.partitions:
            return partition
        raise InvalidArgument(
            f"topic {self.name!r} has partitions 0 to {self.partitions - 1}, not {short_repr(partition)}"
        )

    def check_partitions(self, partitions: object) -> list[int]:
        numbers = check_list(partitions, int, "partitions must be a list of numbers")
        checked_numbers = [self.check_partition(number) for number in numbers]
        if len(set(checked_numbers)) != len(checked_numbers):
            raise InvalidArgument("a partition is named twice")
        return checked_numbers

    @staticmethod
    def check_size(size: int, limit: int, what: str, **details: Any) -> None:
        if size > limit:
            setting = "--max-request-bytes" if what == "the batch" else "--max-record-bytes"
            broker_advice = f"; a broker's {setting} must allow it too"
            raise RecordTooLarge(
                f"{what} has {size:,} bytes, but the limit is {limit:,}",
                hint=Hint(
                    f"store large objects with push_file, or raise the limit with alter_topic{broker_advice}",
                    cli=f"raise the limit with `jjq topic alter`{broker_advice}",
                    http=f"raise the limit with PATCH /api/topics/TOPIC{broker_advice}",
                    spark=f"raise the limit with `jjq topic alter`{broker_advice}",
                ),
                **details,
            )

    def check_records(self, columns: Sequence[Any], limit: int, check: Callable[..., None] | None = None) -> None:
        """Raises RecordTooLarge when a row of Arrow columns takes more than `limit` bytes. `check` replaces `check_size`."""
        rows = pa.Table.from_arrays(list(columns), names=[str(i) for i in range(len(columns))])
        oversized_row = find_oversized_row(rows, limit)
        if oversized_row is not None:
            index, size = oversized_row
            subject = "the record" if rows.num_rows == 1 else f"record {index}"
            check_size = check or self.check_size
            check_size(size, limit, subject, record=index)

    def choose(self, partition: int | None, key: bytes | None) -> tuple[int, int]:
        """A record's partition, and the partition count used to choose it (0 if the caller chose)."""
        if partition is not None:
            self.check_partition(partition, for_write=True)
            if key is not None and self.config.key:
                key_partition = partition_of(key, self.partitions)
                if key_partition != partition:
                    raise InvalidArgument(
                        f"topic {self.name!r} is keyed, and the key {short_repr(key)} belongs in partition {key_partition}, "
                        f"not {partition}; leave the partition out"
                    )
            return partition, 0
        if self._forbids_hashing and key is not None:
            self._check_may_hash()
        count = self.partitions
        if count == 1:
            return 0, 1
        if self._forbids_hashing and key is None:  # the store refuses every append that depends on the count
            return next(self._next_partition) % count, 0
        if key is None:
            return next(self._next_partition) % count, count
        return partition_of(key, count), count

    def _check_may_hash(self) -> None:
        """Raises InvalidArgument if jjq's hash would separate a key from the records that Kafka's producers gave it."""
        if self._forbids_hashing:
            self.refresh_for_write()  # the cleanup policy may have changed
        if self._forbids_hashing:
            raise InvalidArgument(
                f"Kafka's producers have written to the compacted topic {self.name!r}, and jjq's hash would put a key "
                "in another partition than its earlier records",
                hint=Hint(
                    "pass the key's partition, which read(metadata=['_key', '_partition']) shows, as partition=N, or "
                    "use a Kafka producer",
                    cli="give the key's partition with --partition, or use a Kafka producer",
                    http="give the key's partition as `partition`, or use a Kafka producer",
                    spark="write each key's partition in the column `partition`, or use Spark's Kafka sink",
                ),
                topic=self.name,
            )

    def plain(self, value: object) -> bytes | None:
        """Converts a value for a topic without a schema to bytes. A null Arrow scalar becomes None."""
        if isinstance(value, pa.Scalar):  # accepted here because pyarrow accepts them in the bulk path
            value = value.as_py()
            if value is None:
                return None
        if isinstance(value, Mapping):
            raise SchemaMismatch(
                f"topic {self.name!r} has no schema, so a record must be bytes or str, not a mapping; encode it with "
                "json.dumps, or create a topic with a schema"
            )
        return to_bytes(value, "a record of a topic without a schema")

    def retry_schema(self, build: Any) -> Any:
        """Calls `build`, and again after a mismatch if another process has changed the schema."""
        try:
            return build()
        except SchemaMismatch:
            version = self.schema_version
            self.refresh_for_write()
            if self.schema_version == version:
                raise
            return build()

    def _check_row(self, value: Any) -> tuple[RowFormat, CheckedRow, int]:
        """Validates a row, and retries after a mismatch if the topic's schema has changed.

        Returns the row format that accepted the row, followed by the results of `RowFormat.check`.
        """
        row_format = self._row_format
        assert row_format is not None
        try:
            return row_format, *row_format.check(value)
        except SchemaMismatch:
            self.refresh_for_write()
            if self.schema_version == row_format.version:
                raise
        return self._check_row(value)

    def stamps(
        self, timestamps: Sequence[Timestamp] | None, rows: int, check: Callable[[Any], int] = check_timestamp_us
    ) -> list[int] | None:
        """Returns each row's timestamp in microseconds, using the current time where none is given.

        If the topic assigns its own timestamps, it returns None, or raises InvalidArgument if any is given.
        """
        if self.config.timestamps == "broker":
            if timestamps is not None and any(stamp is not None for stamp in timestamps):
                self.check_producer_timestamps()  # always raises here
            return None
        now = self._source.now_us()
        row_stamps = timestamps or [None] * rows
        return [now if stamp is None else check(stamp) for stamp in row_stamps]

    def select(self, columns: Sequence[str] | None) -> pa.Schema:
        """The schema of the chosen columns of the topic, in the order given."""
        schema = RAW_SCHEMA if self.schema is None else self.schema
        if columns is None:
            return schema
        columns = check_list(columns, str, "columns must be a list of names")
        known_names = set(schema.names)
        unknown_names = [name for name in columns if name not in known_names]
        if unknown_names:
            metadata = [name for name in unknown_names if name in METADATA_TYPES]
            hint = Hint(
                f"use read(metadata={metadata}) for metadata",
                cli="use --output json for metadata",
                http="use the metadata parameter for metadata",
            )
            raise InvalidArgument(
                f"topic {self.name!r} has {describe_unknown_columns(unknown_names, schema.names)}; its columns are {', '.join(schema.names)}",
                hint=hint if metadata else None,
            )
        if len(set(columns)) != len(columns):
            raise InvalidArgument("a column is named twice")
        return pa.schema([schema.field(name) for name in columns])

    def _with_deleted(self, columns: Sequence[str] | None) -> Sequence[str] | None:
        """Adds `_deleted` to a choice of a keyed topic's columns, so that a delete never looks like a row."""
        if columns is None or not self.key:
            return columns
        columns = check_list(columns, str, "columns must be a list of names")
        return columns if DELETED in columns else [*columns, DELETED]

    @staticmethod
    def check_metadata(names: Sequence[str]) -> tuple[str, ...]:
        names = check_list(names, str, "metadata must be a list of names")
        unknown_names = [name for name in names if name not in tuple(METADATA_TYPES)]
        if unknown_names or len(set(names)) != len(names):
            raise InvalidArgument(
                f"metadata {short_repr(list(names))} must be some of {', '.join(METADATA_TYPES)}, each once"
            )
        return tuple(names)

    def check_producer_timestamps(self) -> None:
        """Raises InvalidArgument unless pushes may supply timestamps."""
        if self.config.timestamps == "broker":
            raise InvalidArgument(
                f"topic {self.name!r} assigns its own timestamps",
                hint=Hint(
                    "to supply them, create a topic with timestamps='producer'",
                    cli="to supply them, use `jjq topic create --timestamps producer`",
                    http='to supply them, use POST /api/topics with "timestamps": "producer"',
                ),
            )
