"""The recent batches of exactly-once writers, used to recognise retried commits."""

import json
from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import Any, NamedTuple

from jjq.catalog.rows import Driver, Positions, Statements, unpack_positions
from jjq.errors import Hint, WriterConflict
from jjq.history.queries import QueryInfo, QueryRecord
from jjq.history.run_ids import RunId
from jjq.history.writer_names import WriterName
from jjq.model import WriterInfo

REMEMBERED_BATCHES = 100  # for each writer; a sink also keeps those that a rewind needs
_WRITE_ANYWAY = "to write the batch anyway, as after emptying its target,"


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
        """The IDs of the topics that the batch went to, and the table ID of a micro-batch's target."""
        return {self.run.topic_id, *self.topic_ids.values()} - {""}

    @property
    def query(self) -> QueryRecord:
        """The description of the batch's query, which is empty if it has none."""
        return self.run.query or QueryRecord(QueryInfo())

    @property
    def target_version(self) -> int | None:
        return self.query.target_version

    @property
    def first_batch(self) -> int:
        """The writer's number for its query's micro-batch 0. It is above 0 if the query has resumed the writer."""
        return self.query.first_batch

    @property
    def last_micro_batch(self) -> int:
        """The query's own number for the writer's last batch."""
        return self.last_batch - self.first_batch


def described_writers(reads: Statements | Driver) -> list[WriterInfo]:
    """Return all writers with the descriptions of their queries, in one statement."""
    writers = []
    for writer, query_id, batch_id, updated_at, run_id in reads.rows("writers_with_runs"):
        record = RunId.parse(run_id).query
        info = None if record is None else record.info
        writers.append(WriterInfo(writer, query_id, batch_id, updated_at, info))
    return writers


class WriterLookup(NamedTuple):
    last_batch: BatchRecord | None
    last_batch_of_copy: BatchRecord | None
    target_version: int | None


def writer_lookup(reads: Statements | Driver, writer: str, copy_writer: str = "", table_id: str = "") -> WriterLookup:
    """Return the last batches of a writer and its copy, and the last version of a table, in one statement."""
    records = {}
    rows = reads.rows("last_batches_of_two_writers", first=writer, second=copy_writer, origin=table_id)
    for _, name, *fields in rows:
        if name is not None:
            records[name] = _last_batch_record([name, *fields])
    target_version, *_ = rows[0]
    return WriterLookup(records.get(writer), records.get(copy_writer), target_version)


def all_last_batches(reads: Driver) -> list[BatchRecord]:
    """Return the last batch of each writer that has a run ID, newest first."""
    return [_last_batch_record(row) for row in reads.rows("last_batches_like", pattern="%")]


def last_batches_with_subscribers(reads: Driver, subscribers: Sequence[str]) -> list[BatchRecord]:
    """Return the last batches that may list any of these subscribers, as owned or denied, newest first."""
    common_letters = takewhile(lambda letters: len(set(letters)) == 1, zip(*subscribers, strict=False))
    prefix = "".join(letters[0] for letters in common_letters)
    pattern = f'%"subscribers":[%"{prefix}%'
    return [_last_batch_record(row) for row in reads.rows("last_batches_like", pattern=pattern)]


def remembered_batches(reads: Driver, writer_id: str) -> list[BatchRecord]:
    """Return a writer's batches, oldest first."""
    rows = reads.rows("remembered_batches", writer_id=writer_id)
    return [_last_batch_record(fields)._replace(batch=batch) for batch, *fields in rows]


def _last_batch_record(row: Sequence[Any]) -> BatchRecord:
    writer, query_id, batch_id, updated_at, run_id, positions = row
    return BatchRecord(
        writer, batch_id, query_id, batch_id, updated_at, RunId.parse(run_id), topic_ids_in(positions or "{}")
    )


def has_committed(reads: Driver, owner: str, batch: int, table_id: str) -> bool:
    """Return whether the owner of a staged file has committed its batch to this table.

    A stream's files have the owner `spark:QUERY` and Spark's number, whichever writer and number the commit then gets.
    """
    query_id = WriterName(owner).sink_query_id
    records = [] if query_id is None else last_batches(reads, query_id)
    if records:
        return any(record.last_micro_batch >= batch and record.run.topic_id in ("", table_id) for record in records)
    last_batch_id = last_batch(reads, owner)
    return last_batch_id is not None and last_batch_id >= batch


def last_batch(reads: Driver, writer_id: str) -> int | None:
    row = reads.row("writer", id=writer_id)
    return None if row is None else int(row[2])


def known_batch(reads: Statements | Driver, writer_id: str, batch_id: int, query_id: str | None) -> Positions | None:
    """Returns the positions of a committed batch, or None for a new batch.

    Raises WriterConflict if the writer has reached this batch number, but for another query or without a record of the
    batch.
    """
    row = reads.row("writer_batch", writer_id=writer_id, batch_id=batch_id)
    if row is None:
        return None
    known_query, last_batch, positions = row
    leads = {}
    if known_query != query_id:
        if batch_record(reads, writer_id, last_batch).query.can_resume:
            leads["spark"] = (
                "to continue after its last commit, set resumeWriter to this writer on the readers, and use a new "
                f"checkpoint, which must be a local directory without jjq's adapter. Otherwise, {_WRITE_ANYWAY}"
            )
        problem = f"for another query ({known_query}), so batch {batch_id} of query {query_id} may be a duplicate"
    elif positions is not None:
        return unpack_positions(positions)
    else:
        problem = f"and has no record of batch {batch_id}"
    raise WriterConflict(
        f"writer {writer_id!r} has committed up to batch {last_batch} {problem}",
        hint=reset_advice(writer_id, _WRITE_ANYWAY, **leads),
        writer=writer_id,
        batch=batch_id,
        last=last_batch,
    )


def reset_advice(writer_id: str, lead: str, **leads: str) -> Hint:
    """Builds the hint that tells a user how to reset a writer.

    `lead` is the start of the sentence. `leads` overrides that start for particular interfaces, such as `spark`.
    """

    def advice_for(interface: str) -> str:
        command = (
            f"send DELETE /api/writers/{writer_id}" if interface == "http" else f"run `jjq writer reset {writer_id}`"
        )
        return f"{leads.get(interface, lead)} {command}, after which rows that it sends again are written again"

    return Hint(*map(advice_for, Hint._fields))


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
        BatchRecord(writer, batch_id, query_id, batch_id, updated_at, RunId.parse(run), topic_ids_in(positions))
        for writer, batch_id, updated_at, run, positions in reads.rows("last_batches_of_query", query_id=query_id)
    ]


def topic_ids_in(positions: str) -> dict[str, str]:
    """The topic IDs in a batch's stored positions, by name."""
    return {
        name: topic_id
        for name, ranges in json.loads(positions).items()
        for fields in ranges.values()
        for topic_id in fields[2:]
    }


def add_batch(
    tx: Statements,
    writer: tuple[str, int, str | None],
    positions: Positions,
    run_id: str | None,
    now: int,
    topic_ids: Mapping[str, str],
) -> None:
    """Records a writer's latest batch and forgets old ones."""
    writer_id, batch_id, query_id = writer
    tx.run("set_writer", id=writer_id, query_id=query_id, last_batch=batch_id, updated_at=now)
    stored_ranges = {
        name: {p: (*pair, topic_ids[name]) for p, pair in ranges.items()} for name, ranges in positions.items()
    }
    tx.run("add_writer_batch", writer_id=writer_id, batch_id=batch_id, positions=json.dumps(stored_ranges), run=run_id)
    tx.run("trim_writer_batches", writer_id=writer_id, up_to=last_forgotten_batch(batch_id, run_id))


def last_forgotten_batch(batch_id: int, run_id: str | None) -> int:
    """Return the number up to which a commit forgets its writer's batches.

    A sink's commit forgets none, because `engine/resuming/rewinds.py` thins out its batches.
    """
    query = RunId.parse(run_id).query
    if query is not None and query.may_be_rewound:
        return -1
    return batch_id - REMEMBERED_BATCHES


def forget_batches(driver: Driver, writer_id: str, first_batch_id: int, last_batch_id: int) -> None:
    driver.run("forget_writer_batches", durable=False, writer_id=writer_id, first=first_batch_id, last=last_batch_id)
