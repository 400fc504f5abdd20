"""The lookups of offsets by time and by leader epoch."""

import asyncio
import functools
from collections.abc import Callable, Collection, Iterable
from typing import Any, NamedTuple

from jjq.api.topic import Topic
from jjq.base.checks import MAX_INT
from jjq.errors import DamagedSegment, DataLoss
from jjq.model import PartitionOffsets, TableSnapshot
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.epochs import check_epoch, end_of_lineage, epoch_of, lineage_of, new_topic_delay_s
from jjq.server.kafka.messages import Reply, Request
from jjq.server.kafka.records import NO_TIMESTAMP
from jjq.server.kafka.state import Client
from jjq.server.operations.internals import (
    base_snapshots_of,
    first_records,
    highest_times,
    lineage_numbers,
    may_have_bases,
    store_time_us,
)

_LATEST = -1
_EARLIEST = -2
_HIGHEST_TIMESTAMP = -3
_WIDE_PARTITIONS = 16  # the offsets of a topic with up to this many cost less than a second query


class _LoadedOffsets(NamedTuple):
    topic_id: str
    by_partition: dict[int, PartitionOffsets]


class PartitionLookup:
    """The current offsets of the topics that a request names, read together."""

    def __init__(
        self, client: Client, names: Iterable[str], operation: str = "read", *, partitions: Collection[int] = ()
    ) -> None:
        """Authorize `operation` on each topic, and read the offsets. A topic's own error is saved for `find`.

        If `partitions` is given, `find` may be called only for those.
        """
        self._client = client
        self._partitions = partitions
        self._errors: dict[str, KafkaError] = {}
        self._offsets: dict[str, _LoadedOffsets] = {}
        self._lineages = functools.cache(functools.partial(lineage_numbers, client.state.store))
        self._now = store_time_us(client.state.store)  # before the offsets are read
        allowed_names = [
            name for name in dict.fromkeys(names) if self._try_for_topic(name, client.caller.authorize, operation, name)
        ]
        try:
            self._load_offsets(allowed_names)
        # Read the topics one by one, so that only the damaged topics fail.
        except DamagedSegment:
            for name in allowed_names:
                self._try_for_topic(name, self._load_offsets, [name])

    def _load_offsets(self, names: list[str]) -> None:
        if not names:
            return
        topics = self._client.state.topics(names)  # caches the handles for `find` with one query
        is_single = len(names) == len(topics) == len(self._partitions) == 1
        if is_single and topics[names[0]].partitions > _WIDE_PARTITIONS:
            (partition,) = self._partitions
            self._try_for_topic(names[0], self._load_partition, names[0], partition)
            return
        for name, topic in self._client.state.store.offsets(names).items():
            self._offsets[name] = _LoadedOffsets(topic.id, dict(enumerate(topic.partitions)))

    def _load_partition(self, name: str, partition: int) -> None:
        """Read one partition of a wide topic. librdkafka asks for each separately when a consumer starts."""
        topic = self._client.state.store.topic(name)  # a cached handle may be that of an earlier topic
        if 0 <= partition < topic.partitions:
            self._offsets[name] = _LoadedOffsets(topic.id, {partition: topic.reader.offsets(partition)})

    def _try_for_topic(self, name: str, call: Callable[..., object], *arguments: object) -> bool:
        try:
            with self._client.translate_errors():
                call(*arguments)
        except KafkaError as error:
            self._errors[name] = error
        return name not in self._errors

    def find(self, name: str, partition: int, epoch: int = -1) -> tuple[Topic, PartitionOffsets]:
        """Return a topic and the offsets of one of its partitions.

        Raises KafkaError or JjqError. `epoch` is the leader epoch that the client believes to be current.
        """
        if name in self._errors:
            raise KafkaError(self._errors[name].code)
        topic_offsets = self._offsets.get(name)
        if topic_offsets is None or partition not in topic_offsets.by_partition:
            raise KafkaError(Code.UNKNOWN_TOPIC_OR_PARTITION)
        topic = self._client.state.topic(name, topic_offsets.topic_id)
        offsets = topic_offsets.by_partition[partition]
        check_epoch(epoch, epoch_of(topic.created_at, offsets.lineage))
        return topic, offsets

    def lineage_of(self, topic: Topic, offsets: PartitionOffsets, epoch: int) -> int | None:
        return lineage_of(topic, offsets.lineage, epoch, lambda: self._lineages(topic.id).get(offsets.partition, ()))

    def read_delay_s(self, topic: Topic, offsets: PartitionOffsets) -> float:
        return new_topic_delay_s(topic.created_at, self._now) if offsets.end else 0.0


async def list_offsets(client: Client, request: Request) -> Reply:
    reply, delay_s = await asyncio.to_thread(_list_offsets, client, request)
    if delay_s:
        await asyncio.sleep(delay_s)
        reply, _ = await asyncio.to_thread(_list_offsets, client, request)
    return reply


def _list_offsets(client: Client, request: Request) -> tuple[Reply, float]:
    """Return the reply to ListOffsets, and a delay in seconds.

    The delay is 0 unless a topic is so new that its offsets must be withheld. The caller then waits and calls again.
    """
    client.check_token()
    requested_partitions = {query.partition_index for topic in request.body.topics for query in topic.partitions}
    partitions = PartitionLookup(client, (topic.name for topic in request.body.topics), partitions=requested_partitions)
    delays_s = [0.0]
    partitions_by_time: dict[tuple[str, int], set[int]] = {}
    for topic in request.body.topics:
        for query in topic.partitions:
            partitions_by_time.setdefault((topic.name, query.timestamp), set()).add(query.partition_index)

    def partitions_asking(topic: Topic, milliseconds: int) -> list[int]:
        return sorted(p for p in partitions_by_time[topic.name, milliseconds] if 0 <= p < topic.partitions)

    @functools.cache
    def seek_together(topic: Topic, milliseconds: int) -> dict[int, tuple[int, int]]:
        try:
            return _seek_by_time(topic, partitions_asking(topic, milliseconds), milliseconds)
        except DamagedSegment, DataLoss:  # each partition then reports its own error
            return {}

    @functools.cache
    def highest_times_of(topic: Topic) -> dict[int, int]:
        return highest_times(topic, partitions_asking(topic, _HIGHEST_TIMESTAMP))

    @functools.cache
    def snapshots_of(topic: Topic) -> dict[int, TableSnapshot]:
        return base_snapshots_of(topic, partitions_asking(topic, _EARLIEST)) if may_have_bases(topic) else {}

    def offset_at(topic: Topic, offsets: PartitionOffsets, milliseconds: int) -> tuple[int, int]:
        """Return the offset and timestamp for a time. Negative times are Kafka's codes for special positions."""
        if milliseconds == _EARLIEST and offsets.start and (snapshot := snapshots_of(topic).get(offsets.partition)):
            return snapshot.start, NO_TIMESTAMP
        if milliseconds in (_LATEST, _EARLIEST):
            return offsets.end if milliseconds == _LATEST else offsets.start, NO_TIMESTAMP
        if milliseconds == _HIGHEST_TIMESTAMP:
            if (highest_us := highest_times_of(topic).get(offsets.partition)) is None:
                return -1, NO_TIMESTAMP
            return _seek_by_time(topic, [offsets.partition], highest_us // 1000)[offsets.partition]
        if milliseconds < 0:
            raise KafkaError(Code.UNSUPPORTED_VERSION)
        first_record = seek_together(topic, milliseconds).get(offsets.partition)
        return first_record or _seek_by_time(topic, [offsets.partition], milliseconds)[offsets.partition]

    def answer(name: str, query: Any) -> Reply:
        reply: Reply = {"partition_index": query.partition_index}
        try:
            with client.translate_errors():
                topic, offsets = partitions.find(name, query.partition_index, query.current_leader_epoch)
                reply["offset"], reply["timestamp"] = offset_at(topic, offsets, query.timestamp)
                position = client.fetch_positions.get(key := (name, query.partition_index))
                if (
                    position is not None
                    and position.offset == reply["offset"] < offsets.end
                    and position.topic_id != topic.id
                ):
                    # The client has looked this offset up in a new topic. Forget its equal position in the replaced
                    # topic, so that its next fetch counts as a seek and is not moved by the correction.
                    del client.fetch_positions[key]
                if reply["offset"] > 0:
                    delays_s.append(partitions.read_delay_s(topic, offsets))
                if reply["offset"] >= 0:
                    reply["leader_epoch"] = epoch_of(topic.created_at, offsets.lineage)
        except KafkaError as error:
            reply["error_code"] = error.code
        return reply

    topics = [
        {"name": topic.name, "partitions": [answer(topic.name, query) for query in topic.partitions]}
        for topic in request.body.topics
    ]
    return {"topics": topics}, max(delays_s)


def _seek_by_time(topic: Topic, partitions: list[int], milliseconds: int) -> dict[int, tuple[int, int]]:
    """Each partition's first offset at or after a time, and its timestamp."""
    records = first_records(topic, partitions, min(milliseconds * 1000, MAX_INT))
    defaults = dict.fromkeys(partitions, (-1, NO_TIMESTAMP))
    return defaults | {p: (offset, us // 1000) for p, (offset, us) in records.items()}


def offset_for_leader_epoch(client: Client, request: Request) -> Reply:
    """Report the offset at which each requested leader epoch ended.

    After the epoch has changed, a consumer asks how much of what it read is still valid, and goes back there.
    """
    requested_partitions = {query.partition for topic in request.body.topics for query in topic.partitions}
    partitions = PartitionLookup(
        client, (topic.topic for topic in request.body.topics), partitions=requested_partitions
    )

    def answer(name: str, query: Any) -> Reply:
        reply: Reply = {"partition": query.partition}
        try:
            with client.translate_errors():
                topic, offsets = partitions.find(name, query.partition, query.current_leader_epoch)
                reply["end_offset"] = end_of_lineage(
                    topic, offsets, partitions.lineage_of(topic, offsets, query.leader_epoch)
                )
                reply["leader_epoch"] = min(query.leader_epoch, epoch_of(topic.created_at, offsets.lineage))
        except KafkaError as error:
            reply["error_code"] = error.code
        return reply

    return {
        "topics": [
            {"topic": topic.topic, "partitions": [answer(topic.topic, query) for query in topic.partitions]}
            for topic in request.body.topics
        ]
    }
