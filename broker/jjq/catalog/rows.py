"""Catalog row types, their shared statements, and the protocol that a database driver implements."""

import dataclasses
import functools
import json
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Concatenate, Protocol

import pyarrow as pa

from jjq.base.names import DRAFT_PREFIX, check_name_is_current
from jjq.config import MAX_PARTITIONS
from jjq.errors import Hint, InvalidArgument, StagedFileMissing, StoreFormat, TopicDeleted
from jjq.history.stored_config import StoredConfig
from jjq.model import Segment, StagedFile, TopicRow, segment_to_json, visible_name

MAX_OFFSET = 1 << 62  # beyond the end of any partition


class Statements(Protocol):
    """Named queries inside one transaction.

    The methods that take several sets of values run the query once for each, in order, and in one round trip.
    """

    def run(self, name: str, /, **values: Any) -> int: ...
    def run_many(self, name: str, values: Iterable[dict[str, Any]], /) -> None: ...
    def rows(self, name: str, /, **values: Any) -> list[tuple[Any, ...]]: ...
    def row(self, name: str, /, **values: Any) -> tuple[Any, ...] | None: ...

    def run_both(self, first: str, second: str, values: list[dict[str, Any]], /) -> None:
        """`run_many` for two writes in one round trip. The second must not read or change the table of the first."""

    def run_each(self, name: str, values: Iterable[dict[str, Any]], /) -> list[int]:
        """The number of rows that each execution changed."""

    def row_each(self, name: str, values: Iterable[dict[str, Any]], /) -> list[tuple[Any, ...] | None]:
        """The first row of each execution."""

    def insert_each(self, name: str, values: Iterable[dict[str, Any]], /) -> list[int]:
        """The generated `id` of each inserted row."""

    def try_lock(self, scopes: set[str], /) -> set[str]:
        """Extends a write to those of the scopes that no other write holds, and returns them; see `Driver.scoped`."""


class Driver(Protocol):
    """A database. `rows`, `row` and `run` are single-statement transactions. Writes are serialised store-wide."""

    def now_us(self) -> int:
        """The time on the store's clock."""

    def scoped(self, name: str) -> Driver:
        """A driver whose writes need to be serialised only with unscoped writes and with those of this scope."""

    def retry[Result](self, transaction: Callable[[], Result]) -> Result:
        """Runs a function that makes one transaction, and runs it again if a lost connection rolled that back."""

    def rows(self, name: str, /, **values: Any) -> list[tuple[Any, ...]]: ...
    def row(self, name: str, /, **values: Any) -> tuple[Any, ...] | None: ...
    def snapshot(self) -> AbstractContextManager[Statements]: ...
    def write(self, *, durable: bool) -> AbstractContextManager[Statements]: ...
    def run(self, name: str, /, *, durable: bool, **values: Any) -> int: ...
    def problems(self) -> list[str]: ...
    def check_not_replaced(self) -> None: ...
    def backup(self, target: Path) -> None: ...
    def close(self) -> None: ...


class _HasDriver(Protocol):
    @property
    def _driver(self) -> Driver: ...


def transaction[DriverOwner: _HasDriver, **Arguments, Result](
    method: Callable[Concatenate[DriverOwner, Arguments], Result],
) -> Callable[Concatenate[DriverOwner, Arguments], Result]:
    """Marks a method that opens one transaction, and applies `Driver.retry` to it."""

    @functools.wraps(method)
    def run_with_retry(owner: DriverOwner, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        return owner._driver.retry(lambda: method(owner, *args, **kwargs))

    return run_with_retry


@dataclass(frozen=True, slots=True)
class PartitionRow:
    """`end_offset` is the end of the closed segments and the base of the active file, whose index has its end."""

    topic_id: str
    partition: int
    start_offset: int
    end_offset: int
    active: str | None
    active_schema: int
    lineage: int
    boot_id: str
    prefix_max_ts: int


Positions = dict[str, dict[int, tuple[int, int]]]


def topic_row(row: tuple[Any, ...]) -> TopicRow:
    try:
        config = StoredConfig.parse(row[3])
        if not (isinstance(row[2], int) and 1 <= row[2] <= MAX_PARTITIONS):
            raise ValueError(f"invalid partition count {row[2]}")
    except (TypeError, ValueError, RecursionError) as error:
        raise _unreadable_error("settings", error) from error
    return TopicRow(row[0], row[1], row[2], config, row[4], row[5], schema_of_bytes(row[6]))


def schema_of_bytes(data: bytes | None) -> pa.Schema | None:
    try:
        return None if data is None else pa.ipc.read_schema(pa.py_buffer(data))
    except (pa.ArrowException, TypeError, OSError) as error:
        raise _unreadable_error("schema", error) from error


def _unreadable_error(subject: str, error: Exception) -> StoreFormat:
    """Builds the error for a value that cannot be parsed.

    SQLite pages have no checksums, so corruption may only appear as an invalid value.
    """
    return StoreFormat(
        f"cannot read a topic's {subject} from the catalog ({error}); run `jjq repair` to rebuild it", path="catalog.db"
    )


def insert_topic(tx: Statements, topic: TopicRow, schemas: Mapping[int, pa.Schema | None]) -> None:
    tx.run(
        "add_topic",
        id=topic.id,
        name=topic.name,
        partitions=topic.partitions,
        config=topic.stored.to_json(),
        schema_version=topic.schema_version,
        created_at=topic.created_at,
    )
    for version, schema in schemas.items():
        insert_schema(tx, topic.id, version, schema)


def update_topic(tx: Statements, topic: TopicRow) -> None:
    """Saves a topic's settings, partition count and schema version. New schemas must be inserted first."""
    tx.run("update_topic", **topic_update(topic))


def topic_update(topic: TopicRow) -> dict[str, Any]:
    """The values of the statement `update_topic`."""
    config = topic.stored.to_json()
    return {"id": topic.id, "config": config, "schema_version": topic.schema_version, "partitions": topic.partitions}


def insert_schema(tx: Statements, topic_id: str, version: int, schema: pa.Schema | None) -> None:
    data = None if schema is None else schema.serialize().to_pybytes()
    tx.run("add_topic_schema", topic_id=topic_id, version=version, schema=data)


def update_partition(tx: Statements, row: PartitionRow, **changes: Any) -> PartitionRow:
    row = dataclasses.replace(row, **changes)
    tx.run("update_partition", **dataclasses.asdict(row))
    return row


def start_lineage(tx: Statements, row: PartitionRow, offset: int) -> PartitionRow:
    """Adds the next lineage and returns the new partition row, which the caller saves."""
    tx.run("add_lineage", topic_id=row.topic_id, partition=row.partition, number=row.lineage + 1, start_offset=offset)
    return dataclasses.replace(row, lineage=row.lineage + 1)


def add_segments(tx: Statements, topic_id: str, partition: int, segments: Iterable[Segment]) -> None:
    for segment in segments:
        tx.run("add_segment", topic_id=topic_id, partition=partition, **segment_values(segment))
        if segment.key is not None and not tx.run("finish_upload", key=segment.key):
            raise StagedFileMissing(
                f"the upload {segment.key} was aborted or has expired; write it again", path=segment.key
            )


def retire_upload(tx: Statements, subject: str, now: int) -> None:
    """Marks the object of a dropped segment or large object for deletion."""
    tx.run("retire_upload", subject=subject, now=now)


def add_garbage(tx: Statements, paths: Iterable[str], due_at: int) -> None:
    tx.run_many("add_garbage", [{"path": path, "due_at": due_at} for path in paths])


def segment_values(segment: Segment) -> dict[str, Any]:
    return segment_to_json(segment) | {"key": segment.key}


def check_current(
    reads: Statements | Driver,
    topic_id: str,
    name: str | None = None,
    name_of: Callable[[str], str | None] = lambda _: None,
) -> int:
    """Returns a topic's partition count.

    Raises TopicDeleted if the topic was deleted or replaced, or is no longer called `name`. `name_of` looks up a
    deleted topic's name for the error message.
    """
    row = reads.row("partition_count", topic_id=topic_id)
    if row is None:
        raise topic_deleted_error(topic_id, name or name_of(topic_id))
    check_name_is_current(topic_id, row[1], name)
    return int(row[0])


def topic_deleted_error(topic_id: str, name: str | None) -> TopicDeleted:
    if name is None:
        return TopicDeleted(f"a topic (id {topic_id}) was deleted", topic_id=topic_id)
    is_draft = name.startswith(DRAFT_PREFIX)
    name = visible_name(name)
    if is_draft:
        message = f"this draft of topic {name!r} was discarded or has expired"
        hint = Hint("a redaction, erasure, rename or deletion of a topic discards its drafts; repeat the write")
    else:
        message = f"topic {name!r} was deleted"
        hint = Hint(f"if it was recreated, get it again with store.topic({name!r})", cli="", http="", spark="")
    return TopicDeleted(message, hint=hint, topic_id=topic_id, topic=name)


def already_committed_error(uuid: str, path: str) -> InvalidArgument:
    return InvalidArgument(
        f"staged file {uuid} has been committed before, so nothing was changed; "
        f"pass a writer_id and a batch_id to make a commit safe to retry",
        path=path,
    )


def pack_positions(positions: Positions) -> str:
    return json.dumps(
        {t: {str(p): pair for p, pair in ranges.items()} for t, ranges in positions.items()}, sort_keys=True
    )


def unpack_positions(text: str) -> Positions:
    return {t: {int(p): (s[0], s[1]) for p, s in ranges.items()} for t, ranges in json.loads(text).items()}


def staged_segment(file: StagedFile, base_offset: int, prefix_max_ts: int, appended_at: int) -> Segment:
    """Returns the segment that a staged file becomes when it is committed at `base_offset`."""
    return Segment(
        file.uuid,
        "arrow",
        base_offset,
        base_offset + file.rows,
        file.length,
        file.crc,
        file.meta_crc,
        file.schema_version,
        file.min_ts,
        file.max_ts,
        max(prefix_max_ts, file.max_ts),
        appended_at,
    )
