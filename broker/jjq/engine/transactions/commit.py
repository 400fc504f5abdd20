"""Appends the records of a transaction whose commit is decided, and applies its offsets in the same commit."""

import contextlib
import functools

from jjq.access.stage import CommitRequest
from jjq.catalog.rows import Positions, Statements
from jjq.catalog.transactions import Phase, TransactionConflict, TransactionRow, save
from jjq.engine import topics
from jjq.engine.transactions import chunks
from jjq.engine.write.staging import INLINE_BYTES, EngineStage, commit
from jjq.errors import JjqError
from jjq.model import StagedFile
from jjq.storage.context import Context


def append_pending_records(context: Context, row: TransactionRow) -> bool:
    """Commits a transaction's pending records. Returns False, without changes, if there are none.

    Raises TransactionConflict if another process committed first. Like a push, the commit records no table version,
    because ten commits a second would displace all of a table's versions in minutes.
    """
    may_have_committed = False

    def check() -> None:
        """Raises TransactionConflict before anything is written, if the row is out of date.

        A directory writes a manifest before its transaction, and repair would restore the records from it.
        """
        if (context.catalog.driver.row("transactional_id", id=row.id) or ())[:2] != (row.id, row.revision):
            raise TransactionConflict

    def complete(tx: Statements, _: Positions) -> None:
        nonlocal may_have_committed
        save(tx, row._replace(phase=Phase.COMMITTED), context.now_us())
        may_have_committed = True

    if not (staged_files := _stage(context, row.id)):
        return False
    try:
        commit(
            context,
            CommitRequest(staged_files),
            complete,
            row.scope,
            None if context.cluster else check,
            versioned=False,
        )
    finally:
        if not may_have_committed:
            with contextlib.suppress(JjqError):  # maintenance removes leftovers
                context.sink.discard(staged_files)
    return True


def _stage(context: Context, name: str) -> list[StagedFile]:
    find_topic = functools.cache(functools.partial(topics.find, context))
    stage = EngineStage(context, inline_bytes=INLINE_BYTES)
    with stage:
        for topic, partition, batch in chunks.read(context, name):
            stage.add_prepared(
                find_topic(topic), partition, chunks.with_current_columns(batch, find_topic(topic), partition)
            )
        return stage.finish()
