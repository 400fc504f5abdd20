"""Staged writes, for bulk loads and exactly-once writers.

A stage writes files that have no offsets yet. A commit makes any number of them visible in one transaction.
"""

from abc import ABCMeta, abstractmethod
from collections.abc import Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.access.read_point import ReadPoint
from jjq.access.store_state import StoreState
from jjq.access.topic_state import TopicState
from jjq.base.checks import check_bool, check_int, check_list, short_repr
from jjq.base.process_bound import ProcessBound
from jjq.columns.declared_key import DELETED
from jjq.columns.frames import is_pandas, to_table
from jjq.errors import InvalidArgument, TopicDeleted
from jjq.history.versions import Change, WriteDetails, check_change, check_details
from jjq.model import StagedFile, check_name, check_topic

STAGED_KEYS = pa.schema({"_key": pa.binary(), DELETED: pa.bool_()})


class _BackendDispatch(ABCMeta):
    """Makes `Stage(store)` return the subclass for the store's backend."""

    def __call__(
        cls, store: Any, default_partition: int = 0, owner: tuple[str, int] | None = None, **options: Any
    ) -> Any:
        if cls is Stage:
            return store.stage(default_partition=default_partition, owner=owner, **options)
        return super().__call__(store, default_partition=default_partition, owner=owner, **options)


class Stage(ProcessBound, metaclass=_BackendDispatch):
    """Writes rows to files that stay invisible until `Store.commit`. For one thread at a time.

    `finish` returns the files. Leaving the `with` block on an error, or without finishing, removes them.
    """

    def __init__(self, store: StoreState, default_partition: int = 0, owner: tuple[str, int] | None = None) -> None:
        store.check_open(write=True)
        self._default_partition = check_int(default_partition, "default_partition")
        self._owner = None if owner is None else _check_owner(owner)
        self._is_finished = False
        self._is_broken = False

    def __enter__(self) -> Stage:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is not None or not self._is_finished:
            self.abandon()

    def write(
        self,
        topic: TopicState | str,
        data: Any,
        *,
        partition: int | None = None,
        key: str | None = None,
        keys: pa.Array | pa.ChunkedArray | None = None,
        headers: pa.Array | pa.ChunkedArray | None = None,
        timestamps: pa.Array | pa.ChunkedArray | None = None,
        merge_schema: bool = False,
        default_partition: int | None = None,
    ) -> None:
        """Adds rows in any form that `push_table` accepts. `keys`, `headers` and `timestamps` are parallel arrays.

        Rows go to `partition` if given, otherwise by key, otherwise to `default_partition` or the stage's default.
        `key` names a column of keys. SchemaMismatch, RecordTooLarge and InvalidArgument add nothing. A failure during
        the write itself, such as a disk error, ends the stage. `timestamps` needs producer timestamps or a draft.

        With `merge_schema`, the commit also adds the columns and nested fields of these rows, and widens types.
        """
        self._check_intact()
        if self._is_finished:
            raise InvalidArgument("the stage is finished; create a new stage")
        optional_columns = {"keys": keys, "headers": headers, "timestamps": timestamps}
        system_columns = {name: column for name, column in optional_columns.items() if column is not None}
        for name, column in system_columns.items():
            if not isinstance(column, (pa.Array, pa.ChunkedArray)):
                raise InvalidArgument(
                    f"{name} must be a pyarrow array, not {type(column).__name__}; convert it with pa.array"
                )
        if isinstance(topic, TopicState):
            if is_pandas(data):
                topic.refresh_before_rounding()
            topic_id = topic.id
            schema = topic.schema
        else:
            topic_id, schema = self._find_topic(check_topic(topic))
        default = (
            self._default_partition if default_partition is None else check_int(default_partition, "default_partition")
        )
        merge = check_bool(merge_schema, "merge_schema")
        if hasattr(type(data), "_records_to_copy"):  # a `Topic`, which this layer cannot import
            data = data._records_to_copy()
        table = to_table(data, schema)
        while True:
            try:
                self._write(topic_id, table, partition, default, key, system_columns, merge)
                return
            except TopicDeleted as error:
                if self._is_broken or error.outcome is not None:
                    raise
                next_id = self._next_topic_id(topic, topic_id, schema)
                if next_id == topic_id:
                    raise
                topic_id = next_id

    def _next_topic_id(self, topic: TopicState | str, refused_id: str, schema: pa.Schema | None) -> str:
        """Returns the ID of the topic in which a refused write can go on, or `refused_id` if there is none."""
        if isinstance(topic, TopicState):
            topic._switch(topic._source)
            return topic.id
        current_id, current_schema = self._find_topic(topic)
        if current_schema != schema:  # the rows have already been converted
            return refused_id
        return current_id

    def finish(self) -> list[StagedFile]:
        """Makes the files durable and returns them, in write order within each partition."""
        self._check_intact()
        staged_files = self._finish()
        self._is_finished = True
        return staged_files

    def abandon(self) -> None:
        """Removes the files that no commit has taken."""
        self._is_finished = True
        self._abandon()

    def _check_intact(self) -> None:
        if self._is_broken:
            raise InvalidArgument("this stage failed during a write or finish; create a new stage")

    @abstractmethod
    def _find_topic(self, name: str) -> tuple[str, pa.Schema | None]:
        """Returns a topic's ID and schema. Raises TopicNotFound."""

    @abstractmethod
    def _write(
        self,
        topic_id: str,
        table: pa.Table,
        partition: int | None,
        default_partition: int,
        key: str | None,
        system_columns: dict[str, Any],
        merge_schema: bool,
    ) -> None:
        """Adds rows. A failure that may have added some of them must set `_is_broken` and abandon the stage."""

    @abstractmethod
    def _finish(self) -> list[StagedFile]:
        """See `finish`."""

    @abstractmethod
    def _abandon(self) -> None:
        """See `abandon`."""


class CommitRequest(NamedTuple):
    """The checked arguments of `Store.commit`."""

    staged: Sequence[StagedFile]
    writer: tuple[str, int, str | None] | None = None  # writer ID, batch ID, query ID
    run_id: str | None = None
    rows_may_differ: bool = False
    read_at: Sequence[ReadPoint] = ()
    is_per_table: bool = False  # the engine has chosen the writer that belongs to the written table
    change: Change | None = None
    is_new_batch: bool = False  # the engine has just looked the batch up, and not found it
    details: WriteDetails | None = None


def check_commit(
    staged: object,
    writer_id: str | None,
    batch_id: int | None,
    query_id: str | None = None,
    run_id: str | None = None,
    rows_may_differ: bool = False,
    read_at: object = (),
    change: object = None,
    details: object = None,
) -> CommitRequest:
    """Checks the arguments of `Store.commit`, and returns them as a request."""
    if (writer_id is None) != (batch_id is None):
        raise InvalidArgument("writer_id and batch_id must be given together")
    ids: dict[str, object] = {"run_id": run_id, "query_id": query_id}
    for name, value in ids.items():
        if value is not None and writer_id is None:
            raise InvalidArgument(f"{name} requires writer_id and batch_id")
        if value is not None and not (isinstance(value, str) and value.isprintable()):
            raise InvalidArgument(f"{name} must be a printable str, not {short_repr(value)}")
    writer = None
    if writer_id is not None:
        writer_id, batch_id = _check_owner((writer_id, batch_id))
        writer = (writer_id, batch_id, query_id)
    points = check_list(read_at, ReadPoint, "read_at must be a list of points from ReadPoint.of")
    if len({point.topic_id for point in points}) < len(points):
        raise InvalidArgument("read_at has two points of one topic; pass only the earlier one")
    may_differ = check_bool(rows_may_differ, "rows_may_differ")
    return CommitRequest(
        check_staged(staged),
        writer=writer,
        run_id=run_id,
        rows_may_differ=may_differ,
        read_at=points,
        change=check_change(change),
        details=check_details(details),
    )


def check_staged(staged: object) -> list[StagedFile]:
    return check_list(staged, StagedFile, "expected a list of staged files from Stage.finish")


def _check_owner(owner: object) -> tuple[str, int]:
    if not isinstance(owner, tuple) or len(owner) != 2:
        raise InvalidArgument(f"owner must be (writer_id, batch_id), not {short_repr(owner)}")
    writer_id, batch_id = owner
    return check_name(writer_id, "writer"), check_int(batch_id, "batch_id")
