"""The operations on stored transactions. The broker's coordinator decides which requests are valid."""

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Sequence
from typing import Any

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.catalog.groups import begin_commit
from jjq.catalog.rows import Statements
from jjq.catalog.transactions import Phase, TransactionConflict, TransactionRow, save, topic_in_use_error
from jjq.engine.transactions import chunks
from jjq.engine.transactions.chunks import ChunkFrame, SpilledChunk
from jjq.engine.transactions.commit import append_pending_records
from jjq.errors import DamagedSegment, InvalidArgument, JjqError, SchemaMismatch, TopicDeleted, TopicNotFound
from jjq.model import GroupOffset, TopicRow
from jjq.storage.context import Context

REDACTION_WAIT_S = 30.0
_log = logging.getLogger("jjq.transactions")
_committing_revisions: dict[str, object] = {}  # the revisions that threads of this process are committing


class StaleGeneration(Exception):
    """The group has rebalanced since the offsets were checked."""


class StaleSpill(TransactionConflict):
    """Another request has spilled the same chunks, or the object has expired."""


class PendingTransactions:
    """A store's Kafka transactions.

    Writes are durable. Those that take a row raise TransactionConflict unless its revision is current.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._driver = context.catalog.driver
        self.encode = functools.partial(chunks.encode, context)
        self.spill_frames = functools.partial(chunks.spill_frames, context)

    def find(self, name: str) -> TransactionRow:
        return next(iter(self._query_rows("transactional_id", id=name)), TransactionRow(name))

    def server(self) -> str:
        """`TransactionRow.server`, for an ID that has no row yet."""
        return str(self._driver.rows("database_server")[0][0])

    def all(self, *, only_open: bool) -> list[TransactionRow]:
        return self._query_rows("open_transactions" if only_open else "transactional_ids")

    def count_open(self) -> int:
        return int(self._driver.rows("count_open_transactions")[0][0])

    def _query_rows(self, query: str, /, **values: Any) -> list[TransactionRow]:
        return [TransactionRow(*row) for row in self._driver.rows(query, **values)]

    def save(
        self, row: TransactionRow, also: Callable[[Statements], object] = bool, scope: str | None = None
    ) -> TransactionRow:
        def attempt() -> TransactionRow:
            with self._driver.scoped(scope or row.scope).write(durable=True) as tx:
                saved_row = save(tx, row, self._context.now_us())
                also(tx)
                return saved_row

        return self._driver.retry(attempt)

    @staticmethod
    def must_spill(row: TransactionRow, frames: Sequence[ChunkFrame]) -> bool:
        return row.inline_bytes + sum(len(frame.data) for frame in frames) > chunks.INLINE_BYTES

    def add_records(self, row: TransactionRow, frames: Sequence[ChunkFrame], spill: SpilledChunk | None) -> None:
        """Saves frames as a transaction's pending records.

        Raises TopicDeleted if a topic has lost its name, because its successor was not checked against the frames.
        """
        totals: dict[str, dict[str, Any]] = {}
        for topic, records, data in frames:
            total = totals.setdefault(topic.id, {"topic_id": topic.id, "topic": topic.name, "records": 0, "bytes": 0})
            total.update(id=row.id, records=total["records"] + records, bytes=total["bytes"] + len(data))

        def save_chunk(tx: Statements) -> None:
            if not all(tx.run_each("hold_topic", totals.values())):
                raise TopicDeleted("a topic was replaced, renamed or deleted")
            if spill is None:
                tx.run("hold_chunk", id=row.id, hash=None, data=b"".join(frame.data for frame in frames))
                return
            # Add the new chunk before dropping the inline ones, so that no chunk number is used again.
            tx.run("hold_chunk", id=row.id, hash=spill.digest, data=None)
            dropped_count = tx.run("drop_inline_chunks", id=row.id, last=max(spill.numbers, default=0))
            if dropped_count != len(spill.numbers) or not tx.run("hold_object", hash=spill.digest):
                raise StaleSpill

        self.save(row, save_chunk)

    def add_offsets(
        self, row: TransactionRow, group: str, generation: int | None, offsets: Sequence[GroupOffset], has_epochs: bool
    ) -> None:
        """Saves a consumer group's offsets as pending. They take effect only if the transaction commits.

        The group cannot rebalance during this call, so a partition's next owner always sees the pending offsets.
        Raises StaleGeneration or TopicDeleted.
        """

        def save_offsets(tx: Statements) -> None:
            if not begin_commit(tx, group, generation):
                raise StaleGeneration
            if not all(
                tx.run_each("hold_offset", [{"id": row.id, "name": group, **offset._asdict()} for offset in offsets])
            ):
                raise TopicDeleted("a topic was replaced or deleted")
            tx.run("note_group_commit", name=group, now=self._context.now_us(), has_epochs=int(has_epochs))

        self.save(row, save_offsets, f"group {group}")

    def unstable_offsets(self, group: str) -> dict[tuple[str, int], str]:
        """Returns the topics and partitions in which this group has a pending offset, each with a transaction's ID."""
        pending_offsets = self._driver.rows("held_offsets", name=group)
        now = self._context.now_us()
        for name in {name for _, _, name, due_at in pending_offsets if due_at < now}:
            self.end_if_due(self.find(name))
        return {(topic, partition): name for topic, partition, name, _ in pending_offsets}

    def commit(self, row: TransactionRow) -> bool:
        """Appends the records of a transaction whose commit is decided. Returns False if another thread is doing so."""
        if _committing_revisions.setdefault(row.revision, claim := object()) is not claim:
            return False
        try:
            while True:
                # If a topic was replaced meanwhile, stage the records again for the topic that now has its name.
                with contextlib.suppress(TopicDeleted):
                    if not append_pending_records(self._context, row):
                        self.save(row._replace(phase=Phase.COMMITTED))
                    return True
        except JjqError:
            if self.find(row.id).revision != row.revision:  # another process has committed, and removed the objects
                raise TransactionConflict from None
            raise
        finally:
            del _committing_revisions[row.revision]

    def end_if_due(self, row: TransactionRow) -> None:
        """Aborts a transaction that has timed out, or completes the commit of a broker that has failed."""
        if row.is_open and row.due_at < self._context.now_us():
            with contextlib.suppress(TransactionConflict):
                if row.phase == Phase.COMMITTING:
                    self.commit(row)
                else:
                    self.save(row._replace(phase=Phase.CANCELLED))
                    _log.warning("aborted the Kafka transaction %r, because it has timed out", row.id)

    def sweep(self, attempt: Callable[..., object]) -> None:
        """Ends the transactions that are due, each through `attempt`, and forgets unused IDs."""
        due_rows = self._query_rows("due_transactions", now=self._context.now_us())
        for row in due_rows:
            attempt(f"transaction {row.id!r}", self.end_if_due, row)
        if unused_ids := [{"id": row.id, "revision": row.revision} for row in due_rows if not row.is_open]:
            with self._driver.scoped("transactions").write(durable=False) as tx:
                tx.run_many("drop_transactional_id", unused_ids)

    def abort(self, name: str) -> bool:
        """Aborts a transaction, and returns whether it did. A decided commit is completed instead, if possible."""
        while (row := self.find(name)).is_open:
            with contextlib.suppress(TransactionConflict):
                if row.phase == Phase.COMMITTING:
                    with contextlib.suppress(DamagedSegment, InvalidArgument, SchemaMismatch, TopicNotFound):
                        self.commit(row)
                        return False
                self.save(row._replace(phase=Phase.CANCELLED))
                return True
        if not row.revision:
            raise InvalidArgument(f"there is no Kafka transaction {short_repr(name)}; `jjq stats` lists the open ones")
        return False

    def await_matches(self, topic: TopicRow, matches: Callable[[int, pa.RecordBatch], bool]) -> None:
        """Waits for the transactions that hold records which a redaction has to erase. Raises TopicInUse."""

        def is_running(row: TransactionRow) -> bool:
            self.end_if_due(current_row := self.find(row.id))
            return current_row.is_open and current_row.began_at == row.began_at

        def has_match(row: TransactionRow) -> bool:
            try:
                batches = (frame[1:] for frame in chunks.read(self._context, row.id) if frame[0] == topic.name)
                return any(
                    matches(partition, chunks.with_current_columns(batch, topic, partition))
                    for partition, batch in batches
                )
            except InvalidArgument, DamagedSegment:  # it has just ended, or cannot be searched
                return True

        awaited_rows = list(filter(has_match, self._query_rows("transactions_in_topic", topic=topic.name)))
        deadline = time.monotonic() + REDACTION_WAIT_S
        while awaited_rows := list(filter(is_running, awaited_rows)):
            if time.monotonic() > deadline:
                raise topic_in_use_error(topic.name, "redacted", [row.id for row in awaited_rows])
            time.sleep(0.1)

    def statistics(self, topic: str | None) -> list[dict[str, Any]]:
        """The open transactions, or the parts of them that concern one topic."""
        reports: dict[str, dict[str, Any]] = {}
        for name, phase, began_at, topic_name, records, size in self._driver.rows("transaction_sizes"):
            if topic in (None, topic_name):
                report = reports.setdefault(name, {"id": name, "topics": [], "records": 0, "bytes": 0})
                report["state"] = "open" if phase == Phase.OPEN else "committing"
                report["seconds"] = max(0, self._context.now_us() - began_at) / 1e6
                if topic_name is not None:
                    report["topics"].append(topic_name)
                    report.update(records=report["records"] + records, bytes=report["bytes"] + size)
        return list(reports.values())
