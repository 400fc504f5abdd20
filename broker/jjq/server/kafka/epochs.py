"""Leader epochs, by which Kafka's clients notice that offsets were reused.

An epoch must grow when a topic is created again, and when a partition starts a new lineage. It is therefore a time in
seconds: the topic's creation plus the lineage, or the lineage itself if a failover or backup took it from the clock.
"""

from __future__ import annotations

from jjq.api.topic import Topic
from jjq.model import PartitionOffsets
from jjq.server.kafka.codes import Code, KafkaError

NO_EPOCH = -1
_ORIGIN_S = 1_600_000_000  # epochs have 31 bits, which last until 2088
_OWN_FROM = 1 << 26  # a time in 2022. Kafka counts its epochs from 0, and Go clients send 0 for none
MAX_HOLD_S = 2.0  # a topic that is further in the future was created under a wrong clock


def epoch_of(created_at: int, lineage: int) -> int:
    return _first_epoch(created_at) + lineage if lineage < _ORIGIN_S else lineage - _ORIGIN_S + 1


def _first_epoch(created_at: int) -> int:
    return max(created_at // 1_000_000 - _ORIGIN_S, 0)


def hold_s(created_at: int, now: int) -> float:
    """How long a new topic's records are withheld. Until its first second ends, a replacement would get its epoch."""
    left = ((created_at // 1_000_000 + 1) * 1_000_000 - now) / 1e6
    return left if 0 < left <= MAX_HOLD_S else 0.0


def is_own(epoch: int) -> bool:
    """Whether a jjq store may have issued this epoch. Any other says nothing about a position."""
    return epoch >= _OWN_FROM


def check_epoch(claimed: int, current: int) -> None:
    """Make a client refresh its metadata unless it knows the current epoch. It then validates its position."""
    if claimed != current and is_own(claimed):
        raise KafkaError(Code.FENCED_LEADER_EPOCH if claimed < current else Code.UNKNOWN_LEADER_EPOCH)


def lineage_of(topic: Topic, current: int, epoch: int) -> int | None:
    """The lineage that had this epoch, or None if the epoch belongs to an earlier topic with the same name."""
    first = _first_epoch(topic.created_at)
    if not is_own(epoch) or epoch >= epoch_of(topic.created_at, current):
        return current
    if epoch < first:
        return None
    # A shared store's lineages are 0 and then times. A directory's are counted, until a backup makes them times too.
    return epoch - first if current < _ORIGIN_S or epoch == first else epoch + _ORIGIN_S - 1


def end_of_epoch(topic: Topic, offsets: PartitionOffsets, epoch: int) -> int:
    """The offset up to which records that were read in `epoch` are still those of the log."""
    lineage = lineage_of(topic, offsets.lineage, epoch)
    if lineage is None:
        return 0
    reused = None if lineage == offsets.lineage else topic.reader.check_lineage(offsets.partition, offsets.end, lineage)
    return offsets.end if reused is None else reused
