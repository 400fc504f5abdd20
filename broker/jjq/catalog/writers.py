"""The recent batches of exactly-once writers, used to recognise retried commits."""

from __future__ import annotations

from jjq.catalog.rows import Driver, Positions, Statements, pack_positions, unpack_positions
from jjq.errors import Hint, WriterConflict

KEPT_BATCHES = 100  # batches remembered per writer
_CALL = " jjq.call="  # separates a run ID from the name of a call


def known_batch(reads: Statements | Driver, writer_id: str, batch_id: int, query_id: str | None) -> Positions | None:
    """Returns the positions of a committed batch, or None for a new one. Raises WriterConflict if ambiguous."""
    row = reads.row("writer_batch", writer_id=writer_id, batch_id=batch_id)
    if row is None:
        return None
    known_query, last_batch, positions = row
    if known_query != query_id:
        problem = f"for another query ({known_query}), so batch {batch_id} of query {query_id} may be a duplicate"
    elif positions is not None:
        return unpack_positions(positions)
    else:
        problem = f"and has no record of batch {batch_id}"
    raise WriterConflict(
        f"writer {writer_id!r} has committed up to batch {last_batch} {problem}",
        hint=Hint(
            f"to clear its commit history, run `jjq writer reset {writer_id}`",
            http=f"to clear its commit history, send DELETE /api/writers/{writer_id}",
        ),
        writer=writer_id,
        batch=batch_id,
        last=last_batch,
    )


def run_with_call(run_id: str, call: str | None) -> str:
    """A run ID that also names the call of `write_batches` that commits. Older brokers treat it as any other."""
    return run_id if call is None else f"{run_id}{_CALL}{call}"


def check_same_call(reads: Statements | Driver, writer_id: str, batch_id: int, run_id: str) -> None:
    """Raises WriterConflict if a committed batch and its repetition name different calls."""
    if not (now := run_id.partition(_CALL)[2]):
        return
    (stored,) = reads.row("writer_batch_run", writer_id=writer_id, batch_id=batch_id) or (None,)
    if (before := (stored or "").partition(_CALL)[2]) not in ("", now):
        raise WriterConflict(
            f"before the restart, batch {batch_id} of writer {writer_id!r} was committed by the call `{before}`, and "
            f"now the call `{now}` takes its place; nothing was written. Number the writes to this topic, as in "
            "write(frame, batch_id, number=2), and give the committed one the number in the writer's name",
            writer=writer_id,
            batch=batch_id,
        )


def add_batch(
    tx: Statements, writer: tuple[str, int, str | None], positions: Positions, run_id: str | None, now: int
) -> None:
    """Records a writer's latest batch and forgets those beyond KEPT_BATCHES."""
    writer_id, batch_id, query_id = writer
    tx.run("set_writer", id=writer_id, query_id=query_id, last_batch=batch_id, updated_at=now)
    tx.run("add_writer_batch", writer_id=writer_id, batch_id=batch_id, positions=pack_positions(positions), run=run_id)
    tx.run("trim_writer_batches", writer_id=writer_id, up_to=batch_id - KEPT_BATCHES)
