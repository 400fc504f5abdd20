"""The backend of a store that a broker serves."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any

import pyarrow as pa

from jjq import wire
from jjq.access.stage import CommitRequest, Stage
from jjq.access.topic_log import TopicReader
from jjq.api.backend import Backend, RedactionStep
from jjq.api.consume.channel import MAX_IN_FLIGHT, Channel
from jjq.api.consume.groups import GroupInfo, unpack_group
from jjq.api.consume.pubsub import PubSub
from jjq.api.consume.subscriber import Subscriber
from jjq.api.handle import embedded_only
from jjq.api.topic import Topic
from jjq.base.clock import now_us
from jjq.client import objects, staging
from jjq.client.channel import RemoteChannel
from jjq.client.connection import ANSWER_S, Connection
from jjq.client.direct_read import LocalFiles
from jjq.client.filters import pack_where
from jjq.client.jobs import RemoteJobs
from jjq.client.pipes import RemotePipes
from jjq.client.pubsub import RemotePubSub
from jjq.client.session import ClientSession
from jjq.client.staging import COPY_S
from jjq.client.subscriber import RemoteSubscriber
from jjq.client.topic import RemoteReader, RemoteTopicLog, unpack_topic
from jjq.client.views import RemoteViews
from jjq.client.writer_positions import RemoteWriterPositions
from jjq.history.queries import QueryInfo
from jjq.model import (
    Commit,
    LogPosition,
    ObjectInfo,
    PartitionOffsets,
    Record,
    Slice,
    StagedFile,
    SubscriberRow,
    TopicOffsets,
    Where,
    WriterInfo,
)
from jjq.reports import BrokerInfo, MaintenanceReport, Problem, Progress, VacuumReport, VerifyReport

_LONG_S = 86_400.0  # timeout of actions that read the entire store


class Client(Backend):
    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.state = self._session = ClientSession(connection)
        self.create_topics, self.default_partitions = self._session.create_topics, self._session.default_partitions

    @property
    def pipes(self) -> RemotePipes:
        return RemotePipes(self.connection)

    def close(self) -> None:
        self._session.close()

    def create_topic(
        self, name: str, partitions: int | None, schema: pa.Schema | None, exist_ok: bool, settings: dict[str, Any]
    ) -> Topic:
        return self._topic(
            self.connection.act(
                "create_topic",
                once=not exist_ok,
                name=name,
                partitions=partitions,
                schema=wire.pack_schema(schema),
                exist_ok=exist_ok,
                settings=settings,
            )
        )

    def topic(self, name: str) -> Topic:
        return self._topic(self.connection.ask("topic", name=name))

    def topic_by_id(self, topic_id: str, name: str | None = None) -> Topic:
        return self._topic(self.connection.ask("topic_by_id", topic_id=topic_id))

    def topics(self) -> list[Topic]:
        return [self._topic(row) for row in self.connection.ask("topics")]

    def offsets(self, names: list[str] | None, matching: Callable[[str], bool] | None) -> dict[str, TopicOffsets]:
        return {
            name: TopicOffsets(topic_id, name, tuple(PartitionOffsets(*offsets) for offsets in partitions))
            for topic_id, name, partitions in self.connection.ask("all_offsets", names=names)
            if matching is None or matching(name)
        }

    def alter_topic(
        self,
        name: str,
        partitions: int | None,
        added_columns: pa.Schema | None,
        settings: dict[str, Any],
        changed_columns: pa.Schema | None,
    ) -> Topic:
        return self._topic(
            self.connection.act(
                "alter_topic",
                name=name,
                partitions=partitions,
                add_columns=wire.pack_schema(added_columns),
                settings=settings,
                change_columns=wire.pack_schema(changed_columns),
            )
        )

    def delete_topic(self, name: str) -> None:
        self.connection.act("delete_topic", once=True, name=name)

    def draft_topic(
        self, name: str, mode: str, partitions: int | None, schema: pa.Schema | None, settings: dict[str, Any]
    ) -> Topic:
        args = {"partitions": partitions, "schema": wire.pack_schema(schema), "settings": settings}
        return self._topic(self._name_action("draft_topic", name=name, mode=mode, **args))

    def swap_topic(self, name: str, expected: TopicOffsets | None, batch: CommitRequest) -> Topic:
        """Gives the draft `name` its visible name. `batch` has the writer and staged files to commit with the swap."""
        args: dict[str, Any] = dict(zip(("writer_id", "batch_id", "query_id"), batch.writer or (), strict=False))
        if expected is not None:
            offsets = [[bounds.partition, bounds.start, bounds.end, bounds.lineage] for bounds in expected.partitions]
            args |= {"expected_id": expected.id, "expected": offsets}
        if batch.staged:
            args |= {"staged": [file.to_json() for file in batch.staged], "answer_s": COPY_S}
        if batch.change:
            args["change"] = [batch.change.operation, batch.change.removed]
        if batch.details:
            args["details"] = list(batch.details)
        return self._topic(self._name_action("swap_topic", name=name, run_id=batch.run_id, **args))

    def fill_draft(
        self,
        draft_id: str,
        source_id: str,
        contents: Sequence[StagedFile | Slice],
        source_end_offsets: Mapping[str, int] | None = None,
    ) -> None:
        """Commits staged files, and slices of the source topic, to a draft."""
        packed_contents = [
            [content.partition, content.start, content.end, content.lineage]
            if isinstance(content, Slice)
            else content.to_json()
            for content in contents
        ]
        self._name_action(
            "fill_draft",
            topic_id=draft_id,
            source_id=source_id,
            parts=packed_contents,
            origins=source_end_offsets,
            answer_s=COPY_S,
        )

    def revert_topic(self, store: Any, name: str, force: bool) -> Topic:
        return self._topic(self._name_action("revert_topic", name=name, force=force, answer_s=COPY_S))

    def erase_replaced(self, name: str) -> bool:
        return bool(self._name_action("erase_replaced", name=name))

    def vacuum(self, name: str, hours: float | None, force: bool) -> VacuumReport:
        arguments = {"name": name, "hours": hours, "force": force}
        return VacuumReport(**self.connection.ask("vacuum", answer_s=_LONG_S, **arguments))  # a repeat is harmless

    def max_value_bytes(self) -> int:
        return self._session.max_value_bytes

    def redact(self, name: str, where: Where, columns: list[str] | None, only_count: bool) -> Iterator[RedactionStep]:
        """Yields the steps of a redaction that the broker runs. After a broker restart, the redaction starts again."""
        handle = next(self._session.handle_numbers)
        step = RedactionStep()
        args: dict[str, Any] = {"name": name, "columns": columns, "only_count": only_count}
        args |= pack_where(where)
        try:
            while step.copies is None:
                reply = self.connection.act("redact", answer_s=_LONG_S, handle=handle, **args)
                yield (step := RedactionStep(**reply))
        finally:
            self.connection.tell("close_handle", handle=handle)

    def rename_topic(self, name: str, new_name: str) -> Topic:
        return self._topic(self._name_action("rename_topic", name=name, new_name=new_name))

    def jobs(self) -> RemoteJobs:
        return RemoteJobs(self._session)

    def views(self) -> RemoteViews:
        return RemoteViews(self._session)

    def namespaces(self) -> list[str]:
        return list(self.connection.ask("namespaces"))

    def set_namespace(self, name: str, declared: bool) -> bool:
        return bool(self._name_action("set_namespace", name=name, declared=declared))

    def _name_action(self, action: str, **args: Any) -> Any:
        return self.connection.act(action, once=True, **args)

    def reader(self, topic_id: str, name: str) -> TopicReader:
        return RemoteReader(self._session, topic_id, name)

    def read_slices(
        self, slices: list[Slice], schema: pa.Schema, metadata: Sequence[str], target_bytes: int
    ) -> Iterator[pa.RecordBatch]:
        fetch = self.reader(slices[0].topic_id, slices[0].topic).read
        if not self._session.direct_reader.applies_to(slices):
            return fetch(slices, schema, metadata, target_bytes)
        return self._session.direct_reader.read_all(fetch, slices, schema, metadata, target_bytes)

    def see_files(self, directory: Path) -> None:
        local_files = LocalFiles(directory, self.state.id)
        local_files.is_available()
        self._session.direct_reader.files = local_files

    def await_records(self, end_offsets: Sequence[tuple[str, int, int]], seconds: float) -> bool:
        return any(
            self.connection.ask("await_records", answer_s=wait + ANSWER_S, ends=list(end_offsets), timeout=wait)
            for wait in self.connection.waits(seconds)
        )

    def follow(
        self,
        topic: Topic,
        start_positions: Mapping[int, LogPosition],
        columns: Sequence[str] | None,
        new_partitions: bool,
    ) -> Iterator[list[Record]]:
        """Yields lists of a topic's records from `start_positions`, and waits for new records indefinitely."""
        handle = next(self._session.handle_numbers)
        positions = [[partition, *position] for partition, position in start_positions.items()]
        column_names = None if columns is None else list(columns)
        try:
            while True:
                wait = self.connection.wait_s(None)
                reply = self.connection.act(
                    "follow",
                    wait_s=wait,
                    handle=handle,
                    topic_id=topic.id,
                    places=positions,
                    columns=column_names,
                    new_partitions=new_partitions,
                    timeout=wait,
                )
                positions = reply["places"]
                if reply["records"]:
                    yield wire.unpack_records(reply["records"])
        finally:
            self.connection.tell("close_handle", handle=handle)

    def stage(
        self, default_partition: int, owner: tuple[str, int] | None, inline_bytes: int, statement_id: str | None = None
    ) -> Stage:
        return staging.RemoteStage(
            self._session, default_partition, owner, inline_bytes=inline_bytes, statement_id=statement_id
        )

    def commit(self, request: CommitRequest) -> Commit:
        return staging.commit(self._session, request)

    def read_staged_keys(self, staged: Sequence[StagedFile]) -> Iterator[pa.RecordBatch]:
        return staging.read_keys(self._session, staged)

    def discard(self, staged: list[StagedFile]) -> None:
        self.connection.act("discard", staged=[file.to_json() for file in staged])

    def end_statement(self, statement_id: str, topic_ids: Sequence[str]) -> None:
        self.connection.act("end_statement", statement_id=statement_id, topic_ids=list(topic_ids))

    def brokers(self) -> list[BrokerInfo]:
        if not self.connection.brokers.clustered:
            return []
        return [BrokerInfo(**fields) for fields in self.connection.ask("brokers")]

    def writers(self) -> list[WriterInfo]:
        writers = []
        for writer, query_id, last_batch, updated_at, query in self.connection.ask("writers"):
            info = None if query is None else QueryInfo.from_dict(query)
            writers.append(WriterInfo(writer, query_id, last_batch, updated_at, info))
        return writers

    def last_run(self, writer_id: str) -> str | None:
        run_id: str | None = self.connection.ask("last_run", writer_id=writer_id)
        return run_id

    def writer_positions(self) -> RemoteWriterPositions:
        return RemoteWriterPositions(self._session)

    def reset_writer(self, writer_id: str) -> bool:
        return bool(self.connection.act("reset_writer", once=True, writer_id=writer_id))

    def stage_object(self, topic_id: str, content: bytes) -> None:
        self._session.check_open(write=True)
        objects.upload(self._session, content, {"topic_id": topic_id, "staged": True})

    def open_object(self, digest: str) -> IO[bytes]:
        return objects.fetch(self._session, digest)

    def list_objects(self) -> list[ObjectInfo]:
        return [ObjectInfo(*fields) for fields in self.connection.ask("list_objects")]

    def create_subscriber(
        self, topic: str, name: str | None, start: Any, on_data_loss: str | None, exist_ok: bool
    ) -> Subscriber:
        return self._subscriber_handle(
            self.connection.act(
                "create_subscriber",
                once=not exist_ok,
                topic=topic,
                name=name,
                start=wire.pack_start(start),
                on_data_loss=on_data_loss,
                exist_ok=exist_ok,
            )
        )

    def subscriber(self, name: str) -> Subscriber:
        return self._subscriber_handle(self.connection.ask("subscriber", name=name))

    def subscribers(self, topic: str | None) -> list[Subscriber]:
        return [
            RemoteSubscriber(self._session, handle, SubscriberRow(**row))
            for handle, row in self._list_consumers("subscribers", topic)
        ]

    def delete_subscriber(self, name: str) -> None:
        self.connection.act("delete_subscriber", once=True, name=name)

    def channel(
        self,
        topic: str,
        name: str,
        create: bool,
        settings: dict[str, Any],
        max_in_flight: int,
        clock: Callable[[], int],
    ) -> Channel:
        if clock is not now_us:
            raise embedded_only("a custom clock")
        if "start" in settings:
            settings["start"] = wire.pack_start(settings["start"])
        packed_channel = self.connection.act("channel", topic=topic, name=name, create=create, settings=settings)
        return RemoteChannel(
            self._session, self.topic(packed_channel["topic"]), wire.unpack_channel(packed_channel), max_in_flight
        )

    def channels(self, topic: str | None) -> list[Channel]:
        return [
            RemoteChannel(self._session, handle, wire.unpack_channel(row), MAX_IN_FLIGHT)
            for handle, row in self._list_consumers("channels", topic)
        ]

    def delete_channel(self, topic: str, name: str) -> None:
        self.connection.act("delete_channel", once=True, topic=topic, name=name)

    def list_groups(self, topic: str | None) -> list[GroupInfo]:
        return list(map(unpack_group, self.connection.ask("groups", topic=topic)))

    def group(self, name: str) -> GroupInfo:
        return unpack_group(self.connection.ask("group", name=name))

    def reset_group(self, name: str, start: Any, topic: str | None, create: bool) -> GroupInfo:
        packed_start = wire.pack_start(start)
        return unpack_group(
            self.connection.act("reset_group", name=name, start=packed_start, topic=topic, create=create)
        )

    def delete_group(self, name: str, topic: str | None) -> None:
        self.connection.act("delete_group", once=True, name=name, topic=topic)

    def abort_transaction(self, name: str) -> bool:
        return bool(self.connection.act("abort_transaction", once=True, name=name))

    def pubsub(self, settings: dict[str, Any]) -> PubSub:
        return RemotePubSub(self._session, **settings)

    def publish(self, name: str, data: bytes | str) -> int:
        return int(self.connection.act("publish", once=True, name=name, data=data))

    def pubsub_channels(self, pattern: str) -> list[str]:
        return list(self.connection.ask("pubsub_channels", pattern=pattern))

    def pubsub_numsub(self, names: list[str]) -> dict[str, int]:
        return dict(self.connection.ask("pubsub_numsub", names=names))

    def pubsub_numpat(self) -> int:
        return int(self.connection.ask("pubsub_numpat"))

    def now_us(self) -> int:
        return now_us() + self._session.clock_offset_us

    def stats(self, topic: str | None, *, with_space: bool = True) -> dict[str, Any]:
        stats: dict[str, Any] = self.connection.ask("stats", topic=topic, with_space=with_space)
        stats["store"]["path"] = self.state.location
        return stats

    def maintain(
        self, progress: Progress | None, grace_us: int | None, optimized_id: str | None = None
    ) -> MaintenanceReport:
        report = self.connection.ask("maintain", answer_s=_LONG_S, grace_us=grace_us, optimized_id=optimized_id)
        return MaintenanceReport(**report)

    def set_cold_store(self, url: object, adopt: bool) -> None:
        raise embedded_only("setting the cold store")

    def check_cold_store(self) -> str | None:
        """Does nothing, because the broker's maintenance checks the cold store."""

    def see_cold_store(self) -> None:
        self._session.direct_reader.use_bucket = True

    def begin_maintenance(self) -> None:
        """Does nothing, because the broker runs maintenance."""

    def verify(self, progress: Progress | None, sample: float | None) -> VerifyReport:
        report = self.connection.ask("verify", answer_s=_LONG_S, sample=sample)
        del report["ok"]
        return VerifyReport(
            **{**report, "path": self.state.location, "problems": [Problem(**fields) for fields in report["problems"]]}
        )

    def _topic(self, packed: dict[str, Any]) -> Topic:
        row = unpack_topic(packed)
        return Topic(RemoteTopicLog(self._session, row), row)

    def _subscriber_handle(self, packed: dict[str, Any]) -> Subscriber:
        return RemoteSubscriber(self._session, self.topic_by_id(packed["topic_id"]), SubscriberRow(**packed))

    def _list_consumers(self, action: str, topic: str | None) -> list[tuple[Topic, dict[str, Any]]]:
        """Consumers with their topics, omitting those of topics created between the two requests."""
        topics = {handle.id: handle for handle in (self.topics() if topic is None else [self.topic(topic)])}
        rows = self.connection.ask(action, topic=topic)
        return [(topics[row["topic_id"]], row) for row in rows if row["topic_id"] in topics]
