"""The rows of Kafka's transactions, and the rule that keeps their pending records committable."""

import json
import shlex
import uuid
from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple

from jjq.catalog.rows import Statements
from jjq.columns.evolution import can_represent_fields
from jjq.columns.keys import KEY_FORM
from jjq.errors import TopicInUse
from jjq.format.sequences import LIFETIME_US
from jjq.model import TopicRow

STALLED_US = 10_000_000  # after this long, any process may complete a commit that a broker has decided


class Phase(StrEnum):
    """The values are Kafka's names."""

    EMPTY = "Empty"
    OPEN = "Ongoing"
    COMMITTING = "PrepareCommit"
    COMMITTED = "CompleteCommit"
    ABORTED = "CompleteAbort"
    CANCELLED = "PrepareEpochFence"  # aborted without the coordinator, which has yet to fence the producer


class TransactionRow(NamedTuple):
    """The stored state of a transactional ID.

    An ID that is not in the catalog has an empty `revision`. Only a lookup by ID fills in the last two fields.
    """

    id: str
    revision: str = ""
    phase: str = Phase.EMPTY
    began_at: int = 0
    due_at: int = 0
    state: str = ""
    inline_bytes: int = 0
    server: str = ""  # identifies a shared store's database server, and changes in a failover

    @property
    def is_open(self) -> bool:
        return self.phase in (Phase.OPEN, Phase.COMMITTING)

    @property
    def scope(self) -> str:
        return f"transaction {self.id}"


class TransactionConflict(Exception):
    """Another request has changed the transaction since it was read. Nothing was written."""


def save(tx: Statements, row: TransactionRow, now: int) -> TransactionRow:
    """Saves a Kafka transaction's row, and returns the row with its new revision.

    Raises TransactionConflict if the stored revision differs from `row.revision`. If the transaction has ended, its
    pending records, offsets and objects are released.
    """
    if row.phase != Phase.OPEN:
        row = row._replace(due_at=now + (STALLED_US if row.is_open else LIFETIME_US))
    values = row._asdict() | {"phase": str(row.phase), "next": uuid.uuid4().hex}
    if not tx.run("update_transactional_id" if row.revision else "add_transactional_id", **values):
        raise TransactionConflict
    if row.phase == Phase.COMMITTED:
        tx.run("apply_held_offsets", id=row.id)
    if row.revision and not row.is_open:
        tx.run_both("release_held_objects", "drop_held_offsets", [{"id": row.id}])
        tx.run_both("drop_held_chunks", "drop_held_topics", [{"id": row.id}])
    return row._replace(revision=values["next"])


def cancel_undecided(tx: Statements, now: int) -> None:
    """Aborts the open Kafka transactions in a copy of the catalog, and fences all transactional producers.

    The copy may lack some records of those transactions. Even an idle producer may begin a transaction after the copy
    is made, and continue it after a restore. Every producer's epoch is therefore marked as begun on another server, as
    after a failover.
    """
    for row in (TransactionRow(*fields) for fields in tx.rows("open_transactions")):
        if row.phase == Phase.OPEN:
            save(tx, row._replace(phase=Phase.CANCELLED), now)
    other_server = {"began_on": "original", "warned_on": "original"}
    rows = [TransactionRow(*fields) for fields in tx.rows("transactional_ids")]
    fenced_rows = (row._replace(state=json.dumps(json.loads(row.state) | other_server)) for row in rows)
    tx.run_many("update_transactional_id", [row._asdict() | {"next": row.revision} for row in fenced_rows])


def check_committable(tx: Statements, old_topic: TopicRow, new_topic: TopicRow | None, now: int) -> None:
    """Raises TopicInUse if replacing `old_topic` with `new_topic` would keep a Kafka transaction from committing.

    Transactions that have timed out are aborted instead. Without `new_topic`, the topic is being deleted or renamed.
    `tx` must be unscoped, so that no transaction can add records meanwhile.
    """
    if new_topic is not None and accepts_records(new_topic, old_topic):
        return
    blocking_ids = []
    for row in (TransactionRow(*fields) for fields in tx.rows("transactions_in_topic", topic=old_topic.name)):
        if row.phase == Phase.OPEN and row.due_at < now:
            save(tx, row._replace(phase=Phase.CANCELLED), now)
        else:
            blocking_ids.append(row.id)
    if blocking_ids:
        change = "deleted or renamed" if new_topic is None else "replaced by one with other columns, keys or partitions"
        raise topic_in_use_error(old_topic.name, change, blocking_ids)


def topic_in_use_error(topic: str, change: str, ids: Sequence[str]) -> TopicInUse:
    suffix = f" and {len(ids) - 1} more, which `jjq stats` lists" if ids[1:] else ""
    return TopicInUse(
        f"topic {topic!r} cannot be {change} while records for it are held by the Kafka transaction {ids[0]!r}{suffix}; "
        f"wait for the commit, or discard the records with `jjq transaction abort -- {shlex.quote(ids[0])}`",
        topic=topic,
        users=[f"transaction {name!r}" for name in ids],
    )


def accepts_records(new_topic: TopicRow, old_topic: TopicRow) -> bool:
    """Whether each valid record of `old_topic` fits the same partition of `new_topic`, with the same values and key."""
    if new_topic.partitions < old_topic.partitions or (new_topic.schema is None) != (old_topic.schema is None):
        return False
    holds_columns = can_represent_fields(new_topic.schema or (), old_topic.schema or ())
    return holds_columns and _key_definition(new_topic) == _key_definition(old_topic)


def _key_definition(topic: TopicRow) -> object:
    if topic.schema is None or not (key := topic.settings.key):
        return None
    columns = [(field.name, field.type, (field.metadata or {}).get(KEY_FORM)) for field in map(topic.schema.field, key)]
    return columns, topic.partitions, topic.settings.sequence_by
