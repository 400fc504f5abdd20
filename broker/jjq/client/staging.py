"""Remote stages and commits. Rows travel by DoPut, and the broker writes the files."""

import collections
import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pyarrow as pa
from pyarrow import flight

from jjq import wire
from jjq.access.stage import CommitRequest, Stage
from jjq.base.backoff import Backoff
from jjq.client.brokers import BrokerLink
from jjq.client.connection import ANSWER_S
from jjq.client.journal import StageJournal
from jjq.client.put_stream import put_stream
from jjq.client.reading import drop_lost_link, next_batch
from jjq.client.session import ClientSession
from jjq.columns.coercion import has_list_view
from jjq.columns.frames import check_arrays
from jjq.columns.schema import NO_LIST_VIEWS
from jjq.columns.views import buffer_bytes, materialize, without_views
from jjq.errors import BrokerUnavailable, JjqError, SchemaMismatch
from jjq.format.codec import compact_slice
from jjq.model import Commit, StagedFile

_COLUMNS = {"keys": wire.KEYS, "headers": wire.HEADERS, "timestamps": wire.TIMESTAMPS}
_MESSAGE_BYTES = 4 << 20  # larger batches are split
COPY_S = 3600.0  # timeout of an action that may copy or compare records
_TICKET_FILES = 1000
_QUICK_FILES = 1000  # the broker commits this many within the usual time


class RemoteStage(Stage):
    """A stage whose files the broker writes. A broker restart loses the staged rows, and `finish` then raises an error.

    In a cluster, the stage keeps a journal of its writes and repeats them on another broker instead.
    """

    def __init__(
        self,
        session: ClientSession,
        default_partition: int = 0,
        owner: tuple[str, int] | None = None,
        inline_bytes: int = 0,
        statement_id: str | None = None,
    ) -> None:
        super().__init__(session, default_partition, owner)
        self._statement_id = statement_id
        # The rows return in the commit request as base64. Other stages' files may be in that request too.
        self._inline_bytes = min(inline_bytes, session.append_bytes // 4)
        self._session = session
        self._handle = next(session.handle_numbers)
        self._writes = 0
        self._has_begun = self._may_be_partial = False
        self._journal = StageJournal() if session.connection.brokers.clustered else None

    def _find_topic(self, name: str) -> tuple[str, pa.Schema | None]:
        row = self._session.connection.ask("topic", name=name)
        return row["id"], wire.unpack_schema(row["schema"])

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
        for name, column in system_columns.items():
            table = table.append_column(_COLUMNS[name], column)
        table = _materialize_views(table)
        metadata = {
            "rows": len(table),
            "topic_id": topic_id,
            "partition": partition,
            "key": key,
            "default_partition": default_partition,
            "inline_bytes": self._inline_bytes,
            "owner": self._owner,
            "merge_schema": merge_schema,
            "statement_id": self._statement_id,
        }
        self._may_be_partial = False
        try:
            self._run_with_recovery(lambda: self._send(metadata, table))
            if self._journal is not None:
                self._may_be_partial = True
                self._journal.add(metadata, table)
        except BaseException as error:
            # Part of the write may have arrived and cannot be undone. The stage survives only if the broker rejected a
            # single message on the first attempt.
            is_refused = isinstance(error, JjqError) and not isinstance(error, BrokerUnavailable)
            if self._may_be_partial or not is_refused:
                self._is_broken = True
                self.abandon()
            raise

    def _send(self, metadata: dict[str, Any], table: pa.Table) -> None:
        connection = self._session.connection
        max_bytes = min(_MESSAGE_BYTES, self._session.append_bytes)
        messages = [*_split_batch(batch, max_bytes) for batch in table.to_batches()]
        self._has_begun = True

        def act(client: BrokerLink, repeated: bool) -> None:
            self._may_be_partial |= repeated or len(messages) > 1
            write = metadata | {"session": client.session, "handle": self._handle, "number": self._writes}
            descriptor = flight.FlightDescriptor.for_command(wire.encode_request({"stage": write}))
            put_stream(client, descriptor, table.schema, connection.options(), map(compact_slice, messages))

        connection.call_with_retries(act, read_only=False, repeatable=False)
        self._writes += 1

    def _run_with_recovery(self, step: Callable[[], Any]) -> Any:
        """Runs a step. If the broker's copy of the stage is lost or in doubt, builds a new one from the journal."""
        connection = self._session.connection
        deadline = 0.0
        backoff = Backoff(0.05, 2.0, jitter=True)
        while True:
            try:
                # The deadline is set by the first failure, so only a retry replays the journal.
                if deadline:
                    self._replay()
                return step()
            except JjqError as error:
                # The connection has already retried an unreachable broker, so that failure is final.
                is_unreachable = isinstance(error, BrokerUnavailable) and not error._settled
                is_lost = connection.is_outage(error) or (error.outcome == "unknown" and not is_unreachable)
                deadline = deadline or time.monotonic() + connection.retry_s
                if self._journal is None or not is_lost or time.monotonic() >= deadline:
                    raise
            time.sleep(backoff.next())
            connection.ping()

    def _replay(self) -> None:
        self._is_broken = self._may_be_partial = True  # an incomplete copy must never be finished
        self._session.connection.tell("close_handle", handle=self._handle)
        self._handle = next(self._session.handle_numbers)
        self._writes = 0
        for metadata, table in self._journal or ():
            self._send(metadata, table)
        self._is_broken = False

    def _finish(self) -> list[StagedFile]:
        if not self._writes:
            return []
        act = self._session.connection.act
        files = self._run_with_recovery(
            lambda: act("stage_finish", once=True, handle=self._handle, writes=self._writes)
        )
        self._journal = None
        return [StagedFile.from_json(text) for text in files]

    def _abandon(self) -> None:
        self._journal = None
        if self._has_begun:
            self._session.connection.tell("close_handle", handle=self._handle)


def commit(session: ClientSession, request: CommitRequest) -> Commit:
    writer_id, batch_id, query_id = request.writer or (None, None, None)
    condition: dict[str, Any] = {"read_at": [point.to_json() for point in request.read_at]} if request.read_at else {}
    if request.change:
        condition["change"] = [request.change.operation, request.change.removed]
    if request.details:
        condition["details"] = list(request.details)
    is_quick = not request.read_at and len(request.staged) <= _QUICK_FILES
    reply = session.connection.act(
        "commit",
        answer_s=ANSWER_S if is_quick else COPY_S,  # keepalives still detect a lost broker
        # A commit is safe to resend if it has a writer ID, or goes to a cluster, which keeps receipts.
        once=writer_id is None and not session.connection.brokers.clustered,
        staged=[file.to_json() for file in request.staged],
        writer_id=writer_id,
        batch_id=batch_id,
        query_id=query_id,
        run_id=request.run_id,
        rows_may_differ=request.rows_may_differ,
        **condition,
    )
    positions = {name: {p: (start, end) for p, start, end in ranges} for name, ranges in reply["positions"]}
    return Commit(positions, reply["duplicate"], reply["transaction"])


def read_keys(session: ClientSession, files: Sequence[StagedFile]) -> Iterator[pa.RecordBatch]:
    """See `Backend.read_staged_keys`. After a lost connection, it repeats the file that it was reading."""
    connection = session.connection
    unread_files = collections.deque(files)
    while unread_files:
        texts = [file.to_json() for file in itertools.islice(unread_files, _TICKET_FILES)]
        ticket = flight.Ticket(wire.encode_request({"staged_keys": texts}))

        def begin(client: BrokerLink, _: bool, ticket: flight.Ticket = ticket) -> tuple[Any, BrokerLink, Any]:
            stream = client.do_get(ticket, connection.options())
            return stream, client, next_batch(stream)  # errors surface only with the first batch

        stream, client, batch = connection.call_with_retries(begin)
        row_count = 0
        try:
            while batch is not None:
                yield batch
                row_count += len(batch)
                while unread_files and row_count >= unread_files[0].rows:
                    row_count -= unread_files.popleft().rows
                batch = next_batch(stream)
        except (flight.FlightError, pa.ArrowException, OSError) as error:
            drop_lost_link(connection, client, error)


def _materialize_views(table: pa.Table) -> pa.Table:
    """Converts view columns to plain ones, because every slice of a view would carry the whole column's buffers."""
    for i, field in enumerate(table.schema):
        if has_list_view(field.type):
            raise SchemaMismatch(f"column {field.name!r} has type {field.type}: {NO_LIST_VIEWS}")
        if (kind := without_views(field.type)) != field.type:
            check_arrays([field.name], [table.column(i)])
            table = table.set_column(i, field.with_type(kind), materialize(table.column(i)))
    return table


def _split_batch(batch: pa.RecordBatch, max_bytes: int) -> Iterator[pa.RecordBatch]:
    """Splits a batch into slices of at most `max_bytes` by halving it repeatedly.

    A slice stays larger if it has one row, or if halving saves little because both halves carry a large dictionary.
    """
    half = batch.num_rows // 2
    halves = batch.slice(0, half), batch.slice(half)
    if (
        buffer_bytes(batch) <= max_bytes
        or not half
        or sum(buffer_bytes(rows) for rows in halves) > 1.5 * buffer_bytes(batch)
    ):
        yield batch
    else:
        for rows in halves:
            yield from _split_batch(rows, max_bytes)
