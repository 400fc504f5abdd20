"""The state of a transactional ID, as a value with pure transitions. A transition refuses by raising KafkaError."""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import NamedTuple

from jjq.format.sequences import ProducerSequence
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.operations.internals import Phase, TransactionRow

MAX_EPOCH = (1 << 15) - 2  # leaves room for the epoch that fences a producer after a timeout
NO_PRODUCER = (-1, -1)
_SEQUENCE_MODULUS = 1 << 31
# Formats 1 to 3 store these fields as the sequences of negative partitions.
_NAME_LISTS = {"writable": -1, "sources": -2}

Partition = tuple[str, int]
Producer = tuple[int, int]  # its ID and epoch
type Serial = tuple[int, int, int]  # identifies one transaction


class TransactionBatch(NamedTuple):
    partition: Partition
    sequenced: ProducerSequence
    records: int
    bytes: int


class BufferedBatch(NamedTuple):
    """`position` is the number of the transaction's earlier records in the batch's partition."""

    position: int
    is_new: bool


class UnconfirmedRequest(KafkaError):
    """The request may have been meant for an earlier transaction, on a connection that its client has abandoned.

    Requests do not say which transaction they belong to, but only a client that still waits will repeat one.
    """

    def __init__(self, code: Code, serial: Serial) -> None:
        super().__init__(code)
        self.serial = serial


@dataclass(frozen=True)
class Transaction:
    """The state of one transactional ID. Its field names are stored as JSON keys.

    `held` and `bytes` describe the open transaction, and have no meaning after its end.
    """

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
        """Load the state from its row.

        A transaction that has timed out or was cancelled counts as aborted, and its producer as fenced.
        """
        if not row.state:
            return cls()
        document = json.loads(row.state)
        state = {attribute.name: document[attribute.name] for attribute in fields(cls) if attribute.name in document}
        for name, number in _NAME_LISTS.items():
            earlier_names = [topic for topic, partition, _ in document["sequences"] if partition == number]
            state[name] = tuple(document.get(name, earlier_names))
        for name in ("held", "sequences"):
            state[name] = {(topic, partition): count for topic, partition, count in state[name] if partition >= 0}
        state.update(phase=row.phase, previous=tuple(state["previous"]))
        transaction = cls(**state)
        if row.phase == Phase.CANCELLED or (row.phase == Phase.OPEN and row.due_at < now):
            next_epoch = transaction._start_epoch(
                transaction.producer,
                transaction.epoch + 1,
                (transaction.producer, transaction.epoch),
                transaction.began_on,
            )
            return replace(next_epoch, phase=Phase.ABORTED, is_fenced=True)
        return transaction

    def to_row(self, row: TransactionRow) -> TransactionRow:
        counts = {name: [(*key, count) for key, count in vars(self)[name].items()] for name in ("held", "sequences")}
        state = vars(self) | counts
        del state["is_fenced"]
        due_at = self.began_at + self.timeout_us
        return row._replace(phase=self.phase, began_at=self.began_at, due_at=due_at, state=json.dumps(state))

    def _start_epoch(self, producer: int, epoch: int, predecessor: Producer, server: str) -> Transaction:
        """Another epoch of this ID, with the same rights."""
        transaction = Transaction(producer, epoch, self.timeout_us, predecessor, self.topics, began_on=server)
        return replace(transaction, writable=self.writable, sources=self.sources)

    @property
    def serial(self) -> Serial:
        return self.producer, self.epoch, self.number

    @property
    def partitions(self) -> Mapping[Partition, int]:
        """The record count of each partition in the transaction. It is empty after the transaction's end."""
        return self.held if self.phase in (Phase.OPEN, Phase.COMMITTING) else {}

    def predates(self, server: str) -> bool:
        """Whether a failover or restore may have lost requests of this epoch, even those that began a transaction."""
        return self.began_on not in ("", server)

    def needs_warning(self, server: str, seen_serial: Serial | None) -> bool:
        """Whether a successful reply to a commit could hide lost records from a producer that was not yet told."""
        is_repeated = self.phase == Phase.COMMITTED and seen_serial == self.serial
        return self.predates(server) and self.warned_on != server and not is_repeated

    def is_in_doubt(self, server: str) -> bool:
        """Whether a failover may have lost a part of the open transaction, and its producer can write it again.

        A producer that sends offsets returns to the committed ones after an abort. Flink sends none, and cannot.
        """
        return self.phase == Phase.OPEN and self.predates(server) and bool(self.committers)

    def initialised(self, sender: Producer, timeout_us: int, unused_id: int, server: str = "") -> Transaction:
        """Return the state with a new epoch, which aborts any open transaction.

        `sender` is the producer ID and epoch that the client has, if any. `unused_id` becomes the producer ID on first
        use, when the epochs run out, or after a failover to the database server `server`. The first epoch is 0, by
        which Flink recognises an unused transactional ID.
        """
        self._check_not_committing()
        if self.producer >= 0 and sender not in (NO_PRODUCER, (self.producer, self.epoch)):
            if sender != self.previous:
                raise KafkaError(Code.PRODUCER_FENCED)
            # The previous producer missed a reply or timed out, so it may take over the current epoch.
            if self.epoch <= MAX_EPOCH and not self.predates(server):
                return replace(self, began_on=server, is_fenced=False)
        producer, epoch = (self.producer, self.epoch + 1) if 0 <= self.epoch < MAX_EPOCH else (unused_id, 0)
        if self.predates(server):  # a producer may have got this epoch in a request that was lost
            producer = unused_id
        return replace(self._start_epoch(producer, epoch, sender, server), timeout_us=timeout_us)

    def begun(self, sender: Producer, partitions: Iterable[Partition], now: int, server: str = "") -> Transaction:
        """Add partitions to the open transaction, or to a new one."""
        self._check_sender(sender, Code.PRODUCER_FENCED)
        transaction = self
        if self.phase != Phase.OPEN:
            transaction = replace(
                self, phase=Phase.OPEN, number=self.number + 1, began_at=now, began_on=server, bytes=0, held={}
            )
        record_counts = {**dict.fromkeys(partitions, 0), **transaction.held}
        return replace(
            transaction, held=record_counts, topics=sorted({topic for topic, _ in record_counts}) or self.topics
        )

    def with_batches(
        self, batches: Iterable[TransactionBatch], max_bytes: int
    ) -> tuple[Transaction, list[BufferedBatch | KafkaError]]:
        """Return the state after these batches, and whether each was accepted, recognised as a repeat or refused."""
        record_counts = dict(self.held)
        sequences = dict(self.sequences)
        total_bytes = self.bytes

        def accept_batch(partition: Partition, sender: ProducerSequence, records: int, size: int) -> BufferedBatch:
            nonlocal total_bytes
            self._check_sender((sender.producer, sender.epoch), Code.INVALID_PRODUCER_EPOCH, Code.INVALID_TXN_STATE)
            if self.phase != Phase.OPEN or partition not in record_counts:
                raise KafkaError(Code.INVALID_TXN_STATE, "the partition was not added to an open transaction")
            # A batch that is behind the expected sequence number is a repeat if all its records are in this
            # transaction.
            if sequence_lag := (sequences.get(partition, 0) - sender.sequence) % _SEQUENCE_MODULUS:
                if records <= sequence_lag <= record_counts[partition]:
                    return BufferedBatch(record_counts[partition] - sequence_lag, False)
                raise KafkaError(Code.OUT_OF_ORDER_SEQUENCE_NUMBER, "the batch does not follow its producer's last one")
            if total_bytes + size > max_bytes:
                message = f"the transaction would exceed max_transaction_bytes ({max_bytes}); commit more often"
                raise KafkaError(Code.RECORD_LIST_TOO_LARGE, message)
            total_bytes, sequences[partition] = total_bytes + size, (sender.sequence + records) % _SEQUENCE_MODULUS
            record_counts[partition] += records
            return BufferedBatch(record_counts[partition] - records, True)

        outcomes: list[BufferedBatch | KafkaError] = []
        for batch in batches:
            try:
                outcomes.append(accept_batch(*batch))
            except KafkaError as error:
                outcomes.append(KafkaError(error.code, error.message))  # a traceback would keep the batches in memory
        return replace(self, held=record_counts, sequences=sequences, bytes=total_bytes), outcomes

    def with_offsets(self, sender: Producer, group: str, connection: str, seen_serial: Serial | None) -> Transaction:
        """Return the state after a request to add a group's offsets.

        A late request could be meant for an earlier transaction. It must therefore be confirmed by a retry, unless
        `seen_serial`, the last transaction that the connection saw open, is the current transaction.

        Clients often send offsets on a separate connection. The connection that sent the group's previous offsets needs
        no confirmation, because a client that abandons a request either repeats it on another connection or aborts.
        """
        self._check_sender(sender, Code.INVALID_PRODUCER_EPOCH, Code.INVALID_TXN_STATE)
        is_trusted = self.committers.get(group) == connection
        self._check_open(self.serial if is_trusted else seen_serial, Code.COORDINATOR_LOAD_IN_PROGRESS)
        return replace(self, committers={**self.committers, group: connection})

    def ended(self, sender: Producer, commits: bool, seen_serial: Serial | None) -> Transaction:
        """Decide the outcome. Any connection may repeat that, which is how Flink restores a checkpoint."""
        self._check_sender(sender, Code.PRODUCER_FENCED)
        if self.phase == (Phase.COMMITTED if commits else Phase.ABORTED):
            return self
        self._check_open(seen_serial, Code.CONCURRENT_TRANSACTIONS)
        return replace(self, phase=Phase.COMMITTING) if commits else replace(self, phase=Phase.ABORTED, committers={})

    def _check_sender(
        self, sender: Producer, fenced_code: Code, busy_code: Code = Code.CONCURRENT_TRANSACTIONS
    ) -> None:
        if self.producer < 0 or sender[0] != self.producer:
            raise KafkaError(Code.INVALID_PRODUCER_ID_MAPPING, "the transactional ID is unknown or has expired")
        if sender[1] != self.epoch or self.is_fenced:
            raise KafkaError(
                fenced_code, "another producer has taken the transactional ID, or the transaction was aborted"
            )
        self._check_not_committing(busy_code)

    def _check_not_committing(self, code: Code = Code.CONCURRENT_TRANSACTIONS) -> None:
        if self.phase == Phase.COMMITTING:
            raise KafkaError(code, "the transaction is being committed")

    def _check_open(self, seen_serial: Serial | None, retry_code: Code) -> None:
        if self.phase != Phase.OPEN:
            raise KafkaError(Code.INVALID_TXN_STATE)
        if seen_serial != self.serial and self.number > 1:
            raise UnconfirmedRequest(retry_code, self.serial)
