"""The Kafka requests of the histories, for their one topic."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from kafka.record.default_records import DefaultRecordBatchBuilder

from jjq.server.kafka.codes import Code
from tests.histories.clients import TOPIC, Refused
from tests.histories.history import Row
from tests.histories.rows import json_of
from tests.support.kafka import Wire, produce_fields

NO_PRODUCER = (-1, -1, -1)  # its ID, epoch and first sequence number


class KafkaClient(Wire):
    """Its methods raise `Refused` for an error code."""

    def epochs(self) -> dict[int, int]:
        """Returns the leader epoch of each partition."""
        reply = self.call("Metadata", topics=[{"name": TOPIC}], allow_auto_topic_creation=False)
        return {found.partition_index: found.leader_epoch for found in checked(reply.topics[0]).partitions}

    def list_offset(self, partition: int, is_end: bool, epoch: int = -1) -> int:
        asked = {"partition_index": partition, "timestamp": -1 if is_end else -2, "current_leader_epoch": epoch}
        reply = self.call("ListOffsets", topics=[{"name": TOPIC, "partitions": [asked]}])
        return checked(reply.topics[0].partitions[0]).offset

    def end_of_epoch(self, partition: int, epoch: int, current: int) -> int:
        asked = {"partition": partition, "leader_epoch": epoch, "current_leader_epoch": current}
        reply = self.call("OffsetForLeaderEpoch", topics=[{"topic": TOPIC, "partitions": [asked]}])
        return checked(reply.topics[0].partitions[0]).end_offset

    def produce_request(self, rows: Sequence[Row], partition: int, producer: tuple[int, ...] = NO_PRODUCER) -> bytes:
        """Returns a request for the caller to send. `acknowledgement` reads its reply."""
        builder = DefaultRecordBatchBuilder(2, 0, False, *producer, 1 << 20)
        for index, row in enumerate(rows):
            builder.append(index, None, row.key, json_of(row), list(row.headers))
        return self.frames([("Produce", None, produce_fields(TOPIC, bytes(builder.build()), partition))])

    def acknowledgement(self) -> Any:
        """Returns the reply for the produced batch, even if that is an error."""
        return self.receive().responses[0].partition_responses[0]


def checked(reply: Any) -> Any:
    if reply.error_code:
        name = Code(reply.error_code).name.lower()
        raise Refused("topic_not_found" if name == "unknown_topic_or_partition" else name, str(reply))
    return reply


class LastBatch(NamedTuple):
    end: int
    epoch: int


def last_batch(batches: bytes) -> LastBatch:
    """Reads the header of the last of some record batches."""
    while rest := batches[12 + int.from_bytes(batches[8:12]) :]:
        batches = rest
    end = int.from_bytes(batches[:8]) + int.from_bytes(batches[23:27]) + 1
    return LastBatch(end, int.from_bytes(batches[12:16], signed=True))
