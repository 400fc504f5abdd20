"""The recent batches of exactly-once writers, used to recognise retried commits."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import NamedTuple

from jjq.catalog.rows import Driver, Positions, Statements, unpack_positions
from jjq.errors import Hint, WriterConflict
from jjq.history.run_ids import RunId
from jjq.model import WriterInfo

KEPT_BATCHES = 100  # batches remembered per writer


class BatchRecord(NamedTuple):
    """A committed batch, with the current state of its writer."""

    writer: str
    batch: int
    query_id: str | None
    last_batch: int
    updated_at: int
    run: RunId
    topic_ids: dict[str, str]  # by name; older versions did not record them

    @property
    def targets(self) -> set[str]:
        """The IDs of the topics that the batch went to, and the origin of a micro-batch's target."""
        return {self.run.topic_id, *self.topic_ids.values()} - {""}

    @property
    def first_batch(self) -> int:
        """The writer's number for its query's micro-batch 0. It is above 0 if the query has resumed the writer."""
        return 0 if self.run.query is None else self.run.query.first_batch

    @property
    def last_micro_batch(self) -> int:
        """The query's own number for the writer's last batch."""
        return self.last_batch - self.first_batch


def described_writers(reads: Statements | Driver) -> list[WriterInfo]:
    """Return all writers with the descriptions of their queries, in one statement."""
    writers = []
    for writer, query_id, last, updated_at, run_id in reads.rows("writers_with_runs"):
        record = RunId.parse(run_id).query
        info = None if record is None else record.info
        writers.append(WriterInfo(writer, query_id, last, updated_at, info))
    return writers


def last_batches_of(reads: Statements | Driver, first: str, second: str) -> dict[str, BatchRecord]:
    """Return the last batches of two writers by name, leaving out a writer that does not exist."""
    rows = reads.rows("last_batches_of_two_writers", first=first, second=second)
    records = {}
    for writer, query_id, last, updated_at, run_id, positions in rows:
        topic_ids = topic_ids_in(positions or "{}")
        records[writer] = BatchRecord(writer, last, query_id, last, updated_at, RunId.parse(run_id), topic_ids)
    return records


def has_committed(reads: Driver, owner: str, batch: int, origin: str) -> bool:
    """Return whether the owner of a staged file has committed its batch to the table `origin`.

    A stream's files have the owner `spark:QUERY` and Spark's number, whichever writer and number the commit then gets.
    """
    records = last_batches(reads, owner.removeprefix("spark:")) if owner.startswith("spark:") else []
    if records:
        return any(record.last_micro_batch >= batch and record.run.topic_id in ("", origin) for record in records)
    last = last_batch(reads, owner)
    return last is not None and last >= batch


def last_batch(reads: Driver, writer_id: str) -> int | None:
    row = reads.row("writer", id=writer_id)
    return None if row is None else int(row[2])


def known_batch(reads: Statements | Driver, writer_id: str, batch_id: int, query_id: str | None) -> Positions | None:
    """Returns the positions of a committed batch, or None for a new one. Raises WriterConflict if ambiguous."""
    row = reads.row("writer_batch", writer_id=writer_id, batch_id=batch_id)
    if row is None:
        return None
    known_query, last_batch, positions = row
    leads = {}
    if known_query != query_id:
        leads["spark"] = (
            "to continue where that query ended, set resumeWriter to this writer on the readers, and use a new "
            "checkpoint, which must be a local directory without jjq's adapter. To write the batch anyway,"
        )
        problem = f"for another query ({known_query}), so batch {batch_id} of query {query_id} may be a duplicate"
    elif positions is not None:
        return unpack_positions(positions)
    else:
        problem = f"and has no record of batch {batch_id}"
    raise WriterConflict(
        f"writer {writer_id!r} has committed up to batch {last_batch} {problem}",
        hint=reset_advice(writer_id, "to write the batch anyway,", **leads),
        writer=writer_id,
        batch=batch_id,
        last=last_batch,
    )


def reset_advice(writer_id: str, lead: str, **leads: str) -> Hint:
    """Advice that starts with `lead`, or an interface's own lead, and ends with the reset of a writer."""

    def worded(interface: str) -> str:
        how = f"send DELETE /api/writers/{writer_id}" if interface == "http" else f"run `jjq writer reset {writer_id}`"
        return f"{leads.get(interface, lead)} {how}, after which rows that it sends again are written again"

    return Hint(*map(worded, Hint._fields))


def batch_record(reads: Statements | Driver, writer_id: str, batch_id: int) -> BatchRecord:
    """The details of a batch that `known_batch` has found. Raises WriterConflict if it has just been forgotten."""
    if (row := reads.row("writer_batch_record", writer_id=writer_id, batch_id=batch_id)) is None:
        message = f"writer {writer_id!r} was reset during the commit of batch {batch_id}; nothing was written"
        raise WriterConflict(message, writer=writer_id, batch=batch_id)
    query_id, last_batch, updated_at, run_id, positions = row
    run = RunId.parse(run_id)
    return BatchRecord(writer_id, batch_id, query_id, last_batch, updated_at, run, topic_ids_in(positions))


def last_batches(reads: Statements | Driver, query_id: str) -> list[BatchRecord]:
    """The last batch of each of a query's writers, highest number first."""
    return [
        BatchRecord(writer, last, query_id, last, updated_at, RunId.parse(run), topic_ids_in(positions))
        for writer, last, updated_at, run, positions in reads.rows("last_batches_of_query", query_id=query_id)
    ]


def topic_ids_in(positions: str) -> dict[str, str]:
    """The topic IDs in a batch's stored positions, by name."""
    return {name: each for name, spans in json.loads(positions).items() for span in spans.values() for each in span[2:]}


def add_batch(
    tx: Statements,
    writer: tuple[str, int, str | None],
    positions: Positions,
    run_id: str | None,
    now: int,
    topic_ids: Mapping[str, str],
) -> None:
    """Records a writer's latest batch and forgets those beyond KEPT_BATCHES."""
    writer_id, batch_id, query_id = writer
    tx.run("set_writer", id=writer_id, query_id=query_id, last_batch=batch_id, updated_at=now)
    # Older versions read only the first two elements of a range.
    spans = {name: {p: (*span, topic_ids[name]) for p, span in each.items()} for name, each in positions.items()}
    tx.run("add_writer_batch", writer_id=writer_id, batch_id=batch_id, positions=json.dumps(spans), run=run_id)
    tx.run("trim_writer_batches", writer_id=writer_id, up_to=batch_id - KEPT_BATCHES)
