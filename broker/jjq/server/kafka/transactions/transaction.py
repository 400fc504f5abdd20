"""The state of a transactional ID, as a value with pure transitions. A transition refuses by raising KafkaError."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import NamedTuple

from jjq.format.sequences import Sequenced
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.operations.internals import Phase, TransactionRow

MAX_EPOCH = (1 << 15) - 2  # leaves room for the epoch that fences a producer after a timeout
NO_PRODUCER = (-1, -1)
_WRAP = 1 << 31
# Version 0.10.0 fails on an unknown field of the state. These are therefore stored as the sequences of negative
# partitions, which it keeps and ignores.
_NAME_LISTS = {"writable": -1, "sources": -2}

Partition = tuple[str, int]
Producer = tuple[int, int]  # its ID and epoch
Serial = tuple[int, int, int]  # identifies one transaction


class Batch(NamedTuple):
    partition: Partition
    sequenced: Sequenced
    records: int
    bytes: int


class Held(NamedTuple):
    """`position` is the number of the transaction's earlier records in the batch's partition."""

    position: int
    is_new: bool


class Unconfirmed(KafkaError):
    """The request may have been meant for an earlier transaction, on a connection that its client has abandoned.

    Requests do not say which transaction they belong to, but only a client that still waits will repeat one.
    """

    def __init__(self, code: Code, serial: Serial) -> None:
        super().__init__(code)
        self.serial = serial


@dataclass(frozen=True)
class Transaction:
    """`held` and `bytes` describe the open transaction, and have no meaning after its end."""

    producer: int = -1
    epoch: int = -1
    timeout_us: int = 0
    previous: Producer = NO_PRODUCER  # who may take over this epoch, after a lost reply or a timeout
    topics: Sequence[str] = ()  # of the last transaction that had any; a client must be allowed to write to them
    phase: str = Phase.EMPTY
    number: int = 0  # of transactions that this epoch has begun
    began_at: int = 0
    began_on: str = ""  # the database server on which the epoch began
    warned_on: str = ""  # the one on which a commit was refused because of a failover
    bytes: int = 0
    held: Mapping[Partition, int] = field(default_factory=dict)  # the record count of each added partition
    sequences: Mapping[Partition, int] = field(default_factory=dict)  # the next ones
    committers: Mapping[str, str] = field(default_factory=dict)  # the connection that last sent each group's offsets
    # Without `topics`, these decide who may use the ID.
    writable: tuple[str, ...] = ()  # the write patterns of the token that began the epoch
    sources: Sequence[str] = ()  # the topics of the last offsets
    is_fenced: bool = False  # no producer was given this epoch; the row's phase and time imply it

    @classmethod
    def from_row(cls, row: TransactionRow, now: int) -> Transaction:
        """A transaction that has timed out or was cancelled counts as aborted, and its producer as fenced."""
        if not row.state:
            return cls()
        stored = json.loads(row.state)
        saved = {each.name: stored[each.name] for each in fields(cls) if each.name in stored}
        for name, number in _NAME_LISTS.items():
            saved[name] = tuple(topic for topic, partition, _ in stored["sequences"] if partition == number)
        for name in ("held", "sequences"):
            saved[name] = {(topic, partition): count for topic, partition, count in saved[name] if partition >= 0}
        found = cls(**saved | {"phase": row.phase, "previous": tuple(saved["previous"])})
        if row.phase == Phase.CANCELLED or (row.phase == Phase.OPEN and row.due_at < now):
            fenced = found._next(found.producer, found.epoch + 1, (found.producer, found.epoch), found.began_on)
            return replace(fenced, phase=Phase.ABORTED, is_fenced=True)
        return found

    def to_row(self, row: TransactionRow) -> TransactionRow:
        counts = {name: [(*key, count) for key, count in vars(self)[name].items()] for name in ("held", "sequences")}
        saved = vars(self) | counts
        for name, number in _NAME_LISTS.items():
            saved["sequences"] += [(topic, number, 0) for topic in saved.pop(name)]
        del saved["is_fenced"]
        due_at = self.began_at + self.timeout_us
        return row._replace(phase=self.phase, began_at=self.began_at, due_at=due_at, state=json.dumps(saved))

    def _next(self, producer: int, epoch: int, previous: Producer, server: str) -> Transaction:
        """Another epoch of this ID, with the same rights."""
        started = Transaction(producer, epoch, self.timeout_us, previous, self.topics, began_on=server)
        return replace(started, writable=self.writable, sources=self.sources)

    @property
    def serial(self) -> Serial:
        return self.producer, self.epoch, self.number

    @property
    def partitions(self) -> Mapping[Partition, int]:
        """`held`, or nothing after the transaction's end."""
        return self.held if self.phase in (Phase.OPEN, Phase.COMMITTING) else {}

    def predates(self, server: str) -> bool:
        """Whether a failover or restore may have lost requests of this epoch, even those that began a transaction."""
        return self.began_on not in ("", server)

    def needs_warning(self, server: str, seen: Serial | None) -> bool:
        """Whether a successful reply to a commit could hide lost records from a producer that was not yet told."""
        is_repeated = self.phase == Phase.COMMITTED and seen == self.serial
        return self.predates(server) and self.warned_on != server and not is_repeated

    def is_in_doubt(self, server: str) -> bool:
        """Whether a failover may have lost a part of the open transaction, and its producer can write it again.

        A producer that sends offsets returns to the committed ones after an abort. Flink sends none, and cannot.
        """
        return self.phase == Phase.OPEN and self.predates(server) and bool(self.committers)

    def initialised(self, sender: Producer, timeout_us: int, unused_id: int, server: str = "") -> Transaction:
        """Start an epoch, which aborts any open transaction. Flink recognises an unused ID by its epoch of 0."""
        self._check_not_committing()
        if self.producer >= 0 and sender not in (NO_PRODUCER, (self.producer, self.epoch)):
            if sender != self.previous:
                raise KafkaError(Code.PRODUCER_FENCED)
            if self.epoch <= MAX_EPOCH and not self.predates(server):
                return replace(self, began_on=server, is_fenced=False)
        producer, epoch = (self.producer, self.epoch + 1) if 0 <= self.epoch < MAX_EPOCH else (unused_id, 0)
        if self.predates(server):  # a producer may have got this epoch in a request that was lost
            producer = unused_id
        return replace(self._next(producer, epoch, sender, server), timeout_us=timeout_us)

    def begun(self, sender: Producer, partitions: Iterable[Partition], now: int, server: str = "") -> Transaction:
        """Add partitions to the open transaction, or to a new one."""
        self._check(sender, Code.PRODUCER_FENCED)
        opened = self
        if self.phase != Phase.OPEN:
            opened = replace(
                self, phase=Phase.OPEN, number=self.number + 1, began_at=now, began_on=server, bytes=0, held={}
            )
        held = {**dict.fromkeys(partitions, 0), **opened.held}
        return replace(opened, held=held, topics=sorted({topic for topic, _ in held}) or self.topics)

    def holding(self, batches: Iterable[Batch], max_bytes: int) -> tuple[Transaction, list[Held | KafkaError]]:
        """Accept, recognise or refuse each batch."""
        held = dict(self.held)
        sequences = dict(self.sequences)
        total = self.bytes

        def hold(partition: Partition, sent: Sequenced, records: int, size: int) -> Held:
            nonlocal total
            self._check((sent.producer, sent.epoch), Code.INVALID_PRODUCER_EPOCH, Code.INVALID_TXN_STATE)
            if self.phase != Phase.OPEN or partition not in held:
                raise KafkaError(Code.INVALID_TXN_STATE, "the partition was not added to an open transaction")
            if behind := (sequences.get(partition, 0) - sent.sequence) % _WRAP:
                if records <= behind <= held[partition]:
                    return Held(held[partition] - behind, False)
                raise KafkaError(Code.OUT_OF_ORDER_SEQUENCE_NUMBER, "the batch does not follow its producer's last one")
            if total + size > max_bytes:
                message = f"the transaction would exceed max_transaction_bytes ({max_bytes}); commit more often"
                raise KafkaError(Code.RECORD_LIST_TOO_LARGE, message)
            total, sequences[partition] = total + size, (sent.sequence + records) % _WRAP
            held[partition] += records
            return Held(held[partition] - records, True)

        results: list[Held | KafkaError] = []
        for batch in batches:
            try:
                results.append(hold(*batch))
            except KafkaError as error:
                results.append(KafkaError(error.code, error.message))  # a traceback would keep the batches in memory
        return replace(self, held=held, sequences=sequences, bytes=total), results

    def holding_offsets(self, sender: Producer, group: str, connection: str, seen: Serial | None) -> Transaction:
        """The state after a request to hold a group's offsets.

        `seen` is the last transaction that the connection saw open.

        Offsets often have a connection of their own. It needs no confirmation if it also sent the last ones, because a
        client that abandons a request either repeats it on another connection or aborts.
        """
        self._check(sender, Code.INVALID_PRODUCER_EPOCH, Code.INVALID_TXN_STATE)
        trusted = self.committers.get(group) == connection
        self._check_open(self.serial if trusted else seen, Code.COORDINATOR_LOAD_IN_PROGRESS)
        return replace(self, committers={**self.committers, group: connection})

    def ended(self, sender: Producer, commits: bool, seen: Serial | None) -> Transaction:
        """Decide the outcome. Any connection may repeat that, which is how Flink restores a checkpoint."""
        self._check(sender, Code.PRODUCER_FENCED)
        if self.phase == (Phase.COMMITTED if commits else Phase.ABORTED):
            return self
        self._check_open(seen, Code.CONCURRENT_TRANSACTIONS)
        return replace(self, phase=Phase.COMMITTING) if commits else replace(self, phase=Phase.ABORTED, committers={})

    def _check(self, sender: Producer, fenced: Code, busy: Code = Code.CONCURRENT_TRANSACTIONS) -> None:
        if self.producer < 0 or sender[0] != self.producer:
            raise KafkaError(Code.INVALID_PRODUCER_ID_MAPPING, "the transactional ID is unknown or has expired")
        if sender[1] != self.epoch or self.is_fenced:
            raise KafkaError(fenced, "another producer has taken the transactional ID, or the transaction was aborted")
        self._check_not_committing(busy)

    def _check_not_committing(self, code: Code = Code.CONCURRENT_TRANSACTIONS) -> None:
        if self.phase == Phase.COMMITTING:
            raise KafkaError(code, "the transaction is being committed")

    def _check_open(self, seen: Serial | None, retry: Code) -> None:
        if self.phase != Phase.OPEN:
            raise KafkaError(Code.INVALID_TXN_STATE)
        if seen != self.serial and self.number > 1:
            raise Unconfirmed(retry, self.serial)
