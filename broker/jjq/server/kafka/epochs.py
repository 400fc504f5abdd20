"""Leader epochs, by which Kafka's clients notice that offsets were reused.

An epoch must grow when a topic is created again, and when a partition starts a new lineage. It is therefore a time in
seconds: the topic's creation plus the lineage, or the lineage itself if that was taken from the clock.
"""

from collections.abc import Callable, Iterable

from jjq.api.topic import Topic
from jjq.history.epochs import MIN_CLOCK_LINEAGE, epoch_s
from jjq.model import PartitionOffsets
from jjq.server.kafka.codes import Code, KafkaError

NO_EPOCH = -1
_FIRST_JJQ_EPOCH = 1 << 26  # a time in 2022. Kafka counts its epochs from 0, and Go clients send 0 for none
MAX_NEW_TOPIC_DELAY_S = 2.0  # a topic that is further in the future was created under a wrong clock


def epoch_of(created_at: int, lineage: int) -> int:
    return epoch_s(created_at, lineage) - MIN_CLOCK_LINEAGE  # epochs have 31 bits, which last until 2088


def new_topic_delay_s(created_at: int, now: int) -> float:
    """Return how long to withhold a new topic's records.

    Until the second of its creation ends, a topic that replaces it would get the same epoch.
    """
    remaining_s = ((created_at // 1_000_000 + 1) * 1_000_000 - now) / 1e6
    return remaining_s if 0 < remaining_s <= MAX_NEW_TOPIC_DELAY_S else 0.0


def is_jjq_epoch(epoch: int) -> bool:
    """Whether a jjq store may have issued this epoch. Any other says nothing about a position."""
    return epoch >= _FIRST_JJQ_EPOCH


def check_epoch(client_epoch: int, current_epoch: int) -> None:
    """Make a client refresh its metadata unless it knows the current epoch. It then validates its position."""
    if client_epoch != current_epoch and is_jjq_epoch(client_epoch):
        raise KafkaError(Code.FENCED_LEADER_EPOCH if client_epoch < current_epoch else Code.UNKNOWN_LEADER_EPOCH)


def lineage_of(topic: Topic, current_lineage: int, epoch: int, lineages: Callable[[], Iterable[int]]) -> int | None:
    """The latest of the `lineages` up to an epoch, or None if that is from before the topic got its name."""
    if not is_jjq_epoch(epoch) or epoch >= epoch_of(topic.created_at, current_lineage):
        return current_lineage
    if epoch + MIN_CLOCK_LINEAGE < max(epoch_s(topic.created_at, 0), topic.row.tenure.first_epoch_s):
        return None
    return max((number for number in lineages() if epoch_of(topic.created_at, number) <= epoch), default=0)


def end_of_lineage(topic: Topic, offsets: PartitionOffsets, lineage: int | None) -> int:
    """Return the offset up to which the log still has the records that a client read in `lineage`.

    `lineage` is None if the client read an earlier topic with this name. Its position is then valid up to the current
    topic's first offset, because a fetch from there skips nothing.
    """
    if lineage is None:
        continuation = topic.row.continuation
        if continuation is None or offsets.partition >= len(continuation.lowest):
            return 0
        return continuation.starts[offsets.partition]
    reused_from = (
        None if lineage == offsets.lineage else topic.reader.check_lineage(offsets.partition, offsets.end, lineage)
    )
    return offsets.end if reused_from is None else reused_from
