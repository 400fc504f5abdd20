"""Readers that hold a position in a topic's records."""

import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import jjq
from tests.histories.clients import TOPIC, Refused
from tests.histories.history import View
from tests.histories.kafka_client import KafkaClient, checked, last_batch
from tests.histories.readers.base import Reader
from tests.histories.rows import KEYED, METADATA, RAW, SCHEMA, TYPED, row_of, table_of, values_of
from tests.support import readers as spark
from tests.support.kafka import records_in


class _Records(Reader):
    view, can_start_at_end = View.RECORDS, True

    @property
    def consumer_name(self) -> str:
        return f"{self.name}-{self.run}"


class Offsets(_Records):
    guarantee, binds_handle = "Plain offsets", True

    def read(self):
        topic = self.topic()
        self.position = self.position or topic.resolve(self.start)
        ends = topic.resolve("latest")
        rows = topic.read(self.position, metadata=METADATA).read_all().to_pylist()
        self.position = ends | {row["_partition"]: row["_offset"] + 1 for row in rows}
        return rows


class Subscriber(_Records):
    guarantee, is_consumer = "Subscriber", True

    def read(self):
        if self.position is None:
            for old in self.store.subscribers():
                self.store.delete_subscriber(old.name)
            self.store.create_subscriber(TOPIC, self.consumer_name, start=self.start).close()
            self.position = self.consumer_name
        self.handle = self.handle or self.store.subscriber(self.position)
        while True:
            records = self.handle.poll(20, timeout=0.01)
            self.handle.commit()
            yield from (record._asdict() for record in records)
            if all(at.position == at.end for at in self.handle.lag()):
                return


class Channel(_Records):
    guarantee, is_consumer = "Channel", True
    is_ordered = False  # a redelivery may follow later records

    def read(self):
        if self.position is None:
            for old in self.store.channels():
                self.store.delete_channel(TOPIC, old.name)
            self.store.channel(TOPIC, self.consumer_name, create=True, start=self.start, ack_timeout="10min").close()
            self.position = self.consumer_name
        self.handle = self.handle or self.store.channel(TOPIC, self.position)
        while True:
            deliveries = self.handle.receive(20, timeout=0.01)
            yield from (delivery.record._asdict() for delivery in deliveries)
            self.handle.ack_many(deliveries)
            counts = self.handle.counts()
            if not (counts.depth or counts.in_flight):
                return


class Pipe(_Records):
    guarantee, is_consumer, shapes = "Pipe", True, (RAW,)

    def read(self):
        name = self.consumer_name
        if self.position is None:
            for old in self.store.pipes():
                self.store.delete_pipe(old.name)
                self.store.delete_topic(old.target)  # the store keeps a deleted pipe's position as long as its table
            self.store.create_topic(name, schema=SCHEMA)
            self.store.create_pipe(TOPIC, name, start=self.start)
            self.position, self.copied = name, Counter()
        self.store.resume_pipe(name)
        while (pipes := self.store.run_pipes([name])) and pipes[0].state == "delayed":
            time.sleep(0.05)
        if not pipes or pipes[0].state == "stopped":
            raise Refused("data_loss", str(pipes))
        self.store.pause_pipe(name)  # or the broker would never let it fall behind
        before, self.copied = self.copied, Counter(map(row_of, table_of(self.store.topic(name))))
        return map(values_of, (self.copied - before).elements())


class HttpCursor(_Records):
    guarantee = "HTTP cursor"

    def read(self):
        while True:
            page = self.http("records", start=self.position or self.start, max=20)
            self.position = page["next"]
            yield from page["records"]
            if not page["records"]:
                return


class Kafka(_Records):
    """Saves its own offsets, as Spark and Flink do. If it starts at the end, its first run only lists that."""

    guarantee = "Kafka, without a group"

    def read(self):
        self.handle = self.handle or KafkaClient(self.site.kafka_port)
        if self.position is None:
            self.position = {partition: self.first_offset(partition, self.from_end) for partition in self.partitions()}
            if self.from_end:
                return
        yield from self.fetch()

    def partitions(self) -> list[int]:
        return list(self.handle.epochs())

    def first_offset(self, partition: int, is_end: bool) -> int:
        return self.handle.list_offset(partition, is_end)

    def fetch_once(self, partition: int) -> Any:
        return checked(self.handle.fetch(TOPIC, self.position[partition], partition))

    def fetch(self) -> Iterator[dict[str, Any]]:
        self.position = {
            partition: self.position[partition] if partition in self.position else self.first_offset(partition, False)
            for partition in self.partitions()
        }
        for partition in self.position:
            yield from self.fetch_to_end(partition)

    def fetch_to_end(self, partition: int) -> Iterator[dict[str, Any]]:
        end = self.handle.list_offset(partition, True)
        while True:
            reply = self.fetch_once(partition)
            for record in records_in(reply.records or b""):
                if record.offset >= self.position[partition]:
                    self.position[partition] = record.offset + 1
                    fields = {name: getattr(record, name) for name in ("value", "key", "headers", "offset")}
                    yield fields | {"partition": partition, "timestamp": record.timestamp * 1000}
            if reply.records:  # a batch without records moves a client too
                self.position[partition] = max(self.position[partition], last_batch(bytes(reply.records)).end)
                continue
            end = min(end, self.handle.list_offset(partition, True))
            if max(reply.log_start_offset, self.position[partition]) >= end:
                return


class KafkaWithEpochs(Kafka):
    """Saves a leader epoch with each offset, and validates the offset when the epoch has changed, as librdkafka does."""

    guarantee = "Kafka, with epochs"

    def start_again(self, from_end=None):
        super().start_again(from_end)
        self.epochs = {}

    def in_current_epoch(self, partition: int, request: Callable[[int], Any]) -> Any:
        """Makes a request with the partition's epoch, and again if that has changed meanwhile."""
        refused = None
        while True:
            epoch = self.handle.epochs().get(partition, -1)
            try:
                return request(epoch)
            except Refused as error:
                code, _ = error.args
                if not code.endswith("_leader_epoch") or epoch == refused:
                    raise
                refused = epoch

    def first_offset(self, partition, is_end):
        def request(epoch):
            self.epochs[partition] = epoch
            return self.handle.list_offset(partition, is_end, epoch)

        return self.in_current_epoch(partition, request)

    def fetch_once(self, partition):
        offset = self.position[partition]
        saved = self.epochs[partition]

        def request(epoch):
            if epoch != saved and self.handle.end_of_epoch(partition, saved, epoch) < offset:
                raise Refused("data_loss", f"partition {partition} was truncated after epoch {saved}")
            return checked(self.handle.fetch(TOPIC, offset, partition, epoch=epoch))

        reply = self.in_current_epoch(partition, request)
        if reply.records:
            self.epochs[partition] = last_batch(bytes(reply.records)).epoch
        return reply


class KafkaGroup(Kafka):
    guarantee, is_consumer = "Kafka, with a group", True

    def read(self):
        self.handle = self.handle or KafkaClient(self.site.kafka_port)
        group = self.consumer_name
        if self.position is None:
            for old in self.store.groups():
                self.store.delete_group(old.name)
            self.store.reset_group(group, self.start, topic=TOPIC, create=True)
        asked = [{"name": TOPIC, "partition_indexes": self.partitions()}]
        saved = checked(self.handle.call("OffsetFetch", 7, group_id=group, topics=asked)).topics[0].partitions
        self.position = {at.partition_index: at.committed_offset for at in saved if at.committed_offset >= 0}
        if not self.position:
            raise Refused("group_not_found", "the group has no offsets")
        values = list(self.fetch())
        offsets = [{"partition_index": p, "committed_offset": offset} for p, offset in self.position.items()]
        fields = {"group_id": group, "member_id": "", "generation_id_or_member_epoch": -1}
        reply = self.handle.call("OffsetCommit", 8, **fields, topics=[{"name": TOPIC, "partitions": offsets}])
        for partition in reply.topics[0].partitions:
            checked(partition)
        return values


class SparkStream(_Records):
    """Calls the source as Spark does. Its position is the checkpoint, and a new handle is a restarted query."""

    guarantee, options = "Spark stream", ()

    def read(self):
        if self.handle is None:
            create = self.random.choice([spark.stream, spark.adapter_stream])
            options = {"latestByKey": False} | dict.fromkeys(self.options, True) | self.spark_columns
            self.handle = create(self.store, startingOffsets=self.start, maxOffsetsPerTrigger=30, **options)
        self.position = self.position or spark.json_round_trip(self.handle.initialOffset())
        while True:
            end, rows = spark.advance(self.handle, self.position)
            if end == self.position:
                return
            self.position = end
            yield from rows

    def close_handle(self):
        handle, self.handle = self.handle, None
        if handle is not None:
            handle.stop()


class SparkCopy(SparkStream):
    """Passes on all columns, so it stops at a new one, and is restarted."""

    shapes = (KEYED, TYPED)

    @property
    def spark_columns(self) -> dict[str, str]:
        return {"metadata": ",".join(METADATA)}

    def read(self):
        while True:
            try:
                yield from super().read()
                return
            except jjq.SchemaMismatch as error:
                if "columns" not in error.details:
                    raise
                self.close_handle()


class SparkSkippingStream(SparkStream):
    guarantee, options, shapes = "Spark stream with `skipChangeCommits`", ("skipChangeCommits",), (TYPED, RAW)


class SparkFeed(SparkStream):
    guarantee, options, view, can_start_at_end = "Spark stream of a feed", ("readChangeFeed",), View.REPLICA, False

    def read(self):
        return self.apply(super().read())
