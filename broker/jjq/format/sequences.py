"""The sequence numbers of idempotent producers, which number the records that they send to each partition.

A partition remembers the last batches of each producer, and checks a new one while it appends it. A resent batch gets
its first result again, and a batch after a gap is refused. `postgres/` has the same rules in SQL.
"""

from collections.abc import Sequence
from typing import NamedTuple

ID_BITS = 62
REMEMBERED_BATCHES = 5  # batches per producer and partition; Kafka's clients have no more in flight
LIFETIME_US = 7 * 86_400_000_000  # of an idle producer
_SEQUENCE_MODULUS = 1 << 31


class ProducerSequence(NamedTuple):
    """A batch's producer, and the sequence number of its first record. A new `epoch` starts again at 0.

    With `resumes`, a producer that the partition does not know may start at any number.
    """

    producer: int
    epoch: int
    sequence: int
    resumes: bool = False

    def is_after(self, other: ProducerSequence) -> bool:
        """Whether this batch has a later number than another of its producer, in the same epoch."""
        return (
            self.epoch == other.epoch
            and 0 < (self.sequence - other.sequence) % _SEQUENCE_MODULUS < _SEQUENCE_MODULUS // 2
        )


class ProducerBatch(NamedTuple):
    """An appended batch. `base` is its first offset, and `timestamp` that of its first record."""

    epoch: int
    sequence: int
    rows: int
    base: int
    timestamp: int
    appended_at: int


class OutOfSequence(Exception):
    """The batch neither follows its producer's last one nor repeats a recent one. It was not appended."""


class UnknownProducer(OutOfSequence):
    """The partition has no batch of this producer, and this is not a first one."""


class StaleEpoch(OutOfSequence):
    """The producer has moved on to a later epoch."""


def find_duplicate(
    recent_batches: Sequence[ProducerBatch], new_batch: ProducerSequence, rows: int
) -> ProducerBatch | None:
    """Returns the batch that `new_batch` repeats, or None if it is the next one. Raises OutOfSequence."""
    if not recent_batches:
        if new_batch.sequence and not new_batch.resumes:
            raise UnknownProducer
        return None
    last_batch = recent_batches[-1]
    if new_batch.epoch < last_batch.epoch:
        raise StaleEpoch
    for batch in recent_batches:
        if (batch.epoch, batch.sequence, batch.rows) == (new_batch.epoch, new_batch.sequence, rows):
            return batch
    expected_sequence = (
        0 if new_batch.epoch > last_batch.epoch else (last_batch.sequence + last_batch.rows) % _SEQUENCE_MODULUS
    )
    if new_batch.sequence != (expected_sequence):
        raise OutOfSequence
    return None


def to_producer_fields(batch: ProducerSequence) -> tuple[bytes, int]:
    """The producer and sequence fields of a message. The sequence is negative, which that of other producers never is."""
    high, low = divmod(batch.producer, 1 << 15)
    return (1 << 47 | high).to_bytes(6), ~(low << 46 | batch.epoch << 31 | batch.sequence)


def from_producer_fields(producer: bytes, sequence: int) -> ProducerSequence | None:
    if sequence >= 0:
        return None
    high = int.from_bytes(producer.ljust(6, b"\0")) ^ 1 << 47
    packed_bits = ~sequence
    return ProducerSequence(high << 15 | packed_bits >> 46, packed_bits >> 31 & 0x7FFF, packed_bits % _SEQUENCE_MODULUS)
