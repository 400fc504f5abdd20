"""The embedded backend. Maintenance, repair and statistics load on first use, so that a store opens quickly."""

import contextlib
import functools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any

import pyarrow as pa

from jjq.access import successors
from jjq.access.by_name import by_name
from jjq.access.objects import HeaderPairs, ObjectRecord
from jjq.access.stage import CommitRequest, Stage
from jjq.access.topic_log import TopicReader
from jjq.access.topic_state import Timestamp
from jjq.api.backend import Backend, RedactionStep
from jjq.api.consume.channel import Channel
from jjq.api.consume.groups import GroupInfo
from jjq.api.consume.pubsub import PubSub
from jjq.api.consume.subscriber import Subscriber
from jjq.api.jobs import MaySee
from jjq.api.topic import Topic
from jjq.base.imports import hide_lazy_imports
from jjq.base.patterns import compile_glob
from jjq.catalog.groups import GroupCatalog
from jjq.catalog.views import ViewCatalog
from jjq.catalog.writers import described_writers, writer_lookup
from jjq.engine import conditions, erasure, topics
from jjq.engine.awaited_end_offsets import AwaitedEndOffsets
from jjq.engine.channels import admin as channel_admin
from jjq.engine.channels.channel import EngineChannel, all_channels
from jjq.engine.consume import fetcher, groups, subscriber_admin, warming
from jjq.engine.consume.pubsub import EnginePubSub
from jjq.engine.jobs.failures import record_dead_letters, recording_refusal
from jjq.engine.jobs.listing import EngineJobs
from jjq.engine.maintenance.reclaiming import reclaimer
from jjq.engine.maintenance.scheduler import MaintenanceScheduler, is_attended, reduce_backlog, release_files_while_open
from jjq.engine.pipes.admin import EnginePipes
from jjq.engine.read import WaitingRead
from jjq.engine.resuming.table_queries import remember_unknown_partitioning
from jjq.engine.swaps import drafts, hidden_topics, replaced_lookup, reverts, swap
from jjq.engine.topic_log import all_topics, find_topic, log_reader, open_topic
from jjq.engine.transactions.pending_transactions import PendingTransactions
from jjq.engine.write import ephemeral, objects, query_writers, staging, table_writers
from jjq.engine.writer_positions import EngineWriterPositions
from jjq.format.requests import Append
from jjq.format.statistics import Bounds
from jjq.history.epochs import TopicLineages
from jjq.history.topic_state import StoredState
from jjq.model import (
    EPHEMERAL,
    Commit,
    LogPosition,
    ObjectInfo,
    Position,
    Record,
    Slice,
    StagedFile,
    TopicOffsets,
    TopicRow,
    Where,
    WriterInfo,
    is_hidden,
    is_replaced,
)
from jjq.reports import BrokerInfo, MaintenanceReport, Progress, VacuumReport, VerifyReport
from jjq.storage.context import Context
from jjq.storage.coordinator import Registration
from jjq.storage.lifecycle import keeping_format
from jjq.storage.objects import ObjectUpload
from jjq.storage.stage_writer import check_description
lazy from jjq.engine.maintenance.run import maintain
lazy from jjq.engine.maintenance.vacuum import vacuum
lazy from jjq.engine.redaction.restarts import redaction_steps
lazy from jjq.engine.stats import stats
lazy from jjq.engine.verify import verify

__dir__ = hide_lazy_imports(globals())


class Engine(Backend):
    """Runs a store in this process. Beyond `Backend`, it has the operations that a broker needs."""

    def __init__(self, context: Context, create_topics: bool) -> None:
        self.state = self.context = context
        self.create_topics, storage = create_topics, context.storage
        self.listen = context.listen
        self.probe = storage.probe
        self.temporary_file = storage.temporary_file
        self._awaited_end_offsets = AwaitedEndOffsets(context)
        storage.set_maintainer(lambda: reduce_backlog(context), lambda: is_attended(context))
        if storage.space is not None:
            storage.space.reclaim = reclaimer(context)
        if not context.read_only:
            ephemeral.forget_other_boots(context)

    @property
    def pipes(self) -> EnginePipes:
        return EnginePipes(self.context)

    def close(self) -> None:
        self.context.close()

    def create_topic(
        self, name: str, partitions: int | None, schema: pa.Schema | None, exist_ok: bool, settings: dict[str, Any]
    ) -> Topic:
        return open_topic(self.context, topics.create(self.context, name, partitions, schema, exist_ok, settings))

    def topic(self, name: str) -> Topic:
        self.context.release_deleted()
        self._awaited_end_offsets.release_unused()
        return find_topic(self.context, name)

    def topic_by_id(self, topic_id: str, name: str | None = None) -> Topic:
        if name is not None:
            self.context.catalog.cache_name(topic_id, name)  # for the message, if it was deleted
        self.context.release_deleted()
        return open_topic(self.context, self.context.topic_row(topic_id))

    def topics(self) -> list[Topic]:
        return list(all_topics(self.context).values())

    def offsets(self, names: list[str] | None, matching: Callable[[str], bool] | None) -> dict[str, TopicOffsets]:
        is_omitted = is_hidden if names is None else is_replaced
        return self.context.storage.topics.offsets(
            names, lambda name: not is_omitted(name) and (matching is None or matching(name))
        )

    def alter_topic(
        self,
        name: str,
        partitions: int | None,
        added_columns: pa.Schema | None,
        settings: dict[str, Any],
        changed_columns: pa.Schema | None,
    ) -> Topic:
        def alter(find: Callable[[str], Topic]) -> Topic:
            topic = find(name)
            topics.alter(self.context, topic, partitions, added_columns, settings, changed_columns)
            return topic

        topic = by_name(self.topic, alter)
        if "history" in settings or "properties" in settings:
            hidden_topics.reinstate_covered(self.context, topic.row)
        return topic

    def delete_topic(self, name: str) -> None:
        by_name(self.topic, lambda _: erasure.delete_with_topic(self.context, name))

    def draft_topic(
        self, name: str, mode: str, partitions: int | None, schema: pa.Schema | None, settings: dict[str, Any]
    ) -> Topic:
        self.context.release_deleted()
        return open_topic(self.context, swap.draft(self.context, name, mode, partitions, schema, settings))

    def swap_topic(self, name: str, expected: TopicOffsets | None, batch: CommitRequest) -> Topic:
        batch = table_writers.resolve(self.context, batch, name)
        with recording_refusal(self.context, batch):
            batch = query_writers.resolve(self.context, open_topic, batch)
            return open_topic(self.context, swap.swap_once(self.context, open_topic, name, expected, batch))

    def fill_draft(
        self,
        draft_id: str,
        source_id: str,
        contents: Sequence[StagedFile | Slice],
        source_end_offsets: Mapping[str, int] | None = None,
    ) -> None:
        drafts.fill(self.context, open_topic, draft_id, source_id, contents, source_end_offsets)

    def revert_topic(self, store: Any, name: str, force: bool, authorize: Callable[[TopicRow], object] = bool) -> Topic:
        return open_topic(self.context, reverts.revert(self.context, open_topic, name, force, authorize))

    def erase_replaced(self, name: str) -> bool:
        if not (was_erased := erasure.erase(self.context, name)):
            topics.find(self.context, name)  # reports a mistyped name
        return was_erased

    def vacuum(
        self, name: str, hours: float | None, force: bool, may_see: MaySee = lambda sources, targets: True
    ) -> VacuumReport:
        return vacuum(self.context, name, hours, force, may_see)

    def redact(
        self,
        name: str,
        where: Where,
        columns: list[str] | None,
        only_count: bool,
        authorize: Callable[[TopicRow], object] = bool,
    ) -> Iterator[RedactionStep]:
        self.context.check_open(write=True)
        return redaction_steps(self.context, name, where, columns, only_count, authorize)

    def rename_topic(self, name: str, new_name: str) -> Topic:
        return open_topic(self.context, swap.rename(self.context, name, new_name))

    def jobs(self) -> EngineJobs:
        self.context.check_open()
        return EngineJobs(self.context)

    def views(self) -> ViewCatalog:
        self.context.check_open()
        return ViewCatalog(self.context.catalog.driver)

    def namespaces(self) -> list[str]:
        return self.context.catalog.namespaces()

    def set_namespace(self, name: str, declared: bool) -> bool:
        return self.context.catalog.set_namespace(name, declared)

    def reader(self, topic_id: str, name: str) -> TopicReader:
        return self.context.reader(topic_id, name)

    def read_slices(
        self, slices: list[Slice], schema: pa.Schema, metadata: Sequence[str], target_bytes: int
    ) -> Iterator[pa.RecordBatch]:
        return self.topic_by_id(slices[0].topic_id, slices[0].topic).reader.read(slices, schema, metadata, target_bytes)

    def see_files(self, directory: Path) -> None:
        """The engine always reads files directly."""

    def await_records(self, end_offsets: Sequence[tuple[str, int, int]], seconds: float) -> bool:
        return self._awaited_end_offsets.wait(end_offsets, seconds)

    def follow(
        self,
        topic: Topic,
        start_positions: Mapping[int, LogPosition],
        columns: Sequence[str] | None,
        new_partitions: bool,
    ) -> Iterator[list[Record]]:
        return fetcher.follow(self.context, topic, start_positions, columns, new_partitions=new_partitions)

    def stage(
        self, default_partition: int, owner: tuple[str, int] | None, inline_bytes: int, statement_id: str | None = None
    ) -> Stage:
        return staging.EngineStage(
            self.context, default_partition, owner, inline_bytes=inline_bytes, statement_id=statement_id
        )

    def commit(self, request: CommitRequest) -> Commit:
        request = table_writers.resolve(self.context, request)
        with recording_refusal(self.context, request):
            resolved_request = query_writers.resolve(self.context, open_topic, request)
            commit = conditions.commit(self.context, resolved_request)
        record_dead_letters(self.context, request, resolved_request)
        return commit

    def read_staged_keys(self, staged: Sequence[StagedFile]) -> Iterator[pa.RecordBatch]:
        return staging.read_keys(self.context, staged)

    def discard(self, staged: list[StagedFile]) -> None:
        self.context.sink.discard(staged)

    def end_statement(self, statement_id: str, topic_ids: Sequence[str]) -> None:
        staging.end_statement(self.context, statement_id, topic_ids)

    def brokers(self) -> list[BrokerInfo]:
        return [] if self.context.cluster is None else self.context.cluster.brokers()

    def writers(self) -> list[WriterInfo]:
        return described_writers(self.context.catalog.driver)

    def last_run(self, writer_id: str) -> str | None:
        last_batch = writer_lookup(self.context.catalog.driver, writer_id).last_batch
        return None if last_batch is None else str(last_batch.run)

    def writer_positions(self) -> EngineWriterPositions:
        self.context.check_open()
        return EngineWriterPositions(self.context)

    def reset_writer(self, writer_id: str) -> bool:
        remember_unknown_partitioning(self.context, writer_id)
        return table_writers.reset(self.context, writer_id)

    def stage_object(self, topic_id: str, content: bytes) -> None:
        with objects.upload(self.context) as upload:
            upload.add(content)
            self.stage_upload(topic_id, upload)

    def open_object(self, digest: str) -> IO[bytes]:
        return objects.open_object(self.context, digest)

    def list_objects(self) -> list[ObjectInfo]:
        return [ObjectInfo(*row) for row in self.context.catalog.objects.all()]

    def create_subscriber(
        self, topic: str, name: str | None, start: Any, on_data_loss: str | None, exist_ok: bool
    ) -> Subscriber:
        return by_name(
            self.topic,
            lambda find: subscriber_admin.create(self.context, find(topic), name, start, on_data_loss, exist_ok),
        )

    def subscriber(self, name: str) -> Subscriber:
        return subscriber_admin.find(self.context, name)

    def subscribers(self, topic: str | None) -> list[Subscriber]:
        return subscriber_admin.find_all(self.context, topic)

    def delete_subscriber(self, name: str) -> None:
        subscriber_admin.delete(self.context, name)

    def channel(
        self,
        topic: str,
        name: str,
        create: bool,
        settings: dict[str, Any],
        max_in_flight: int,
        clock: Callable[[], int],
    ) -> Channel:
        check = functools.partial(channel_admin.plan_channel, name=name, settings=settings)
        target = self.topic_on_first_use(topic, check) if create else self.topic(topic)
        row = channel_admin.get(self.context, target, name, create, settings)
        return EngineChannel(self.context, target, row, max_in_flight, clock)

    def channels(self, topic: str | None) -> list[Channel]:
        return all_channels(self.context, topic)

    def delete_channel(self, topic: str, name: str) -> None:
        row = channel_admin.get(self.context, self.topic(topic), name, False, {})
        self.context.catalog.channel_state(row).drop()
        self.context.coordinator.forget_channel(row.id)

    def list_groups(self, topic: str | None) -> list[GroupInfo]:
        return groups.find_all(self.context, None if topic is None else [self.topic(topic).name])

    def group(self, name: str) -> GroupInfo:
        return groups.find(self.context, name)

    def reset_group(self, name: str, start: Any, topic: str | None, create: bool) -> GroupInfo:
        return by_name(self.topic, lambda _: groups.reset(self.context, name, start, topic, create))

    def abort_transaction(self, name: str) -> bool:
        return PendingTransactions(self.context).abort(name)

    def delete_group(self, name: str, topic: str | None) -> None:
        groups.delete(self.context, name, topic)

    def pubsub(self, settings: dict[str, Any]) -> PubSub:
        return EnginePubSub(self.context, **settings)

    def publish(self, name: str, data: bytes | str) -> int:
        count = sum(subscription.matches(name) for subscription in self.context.coordinator.subscriptions())

        def create() -> Topic:
            state = StoredState(from_publish=not name.endswith(EPHEMERAL))
            row = topics.create(self.context, name, 1, None, False, {"ephemeral": True}, stored_state=state)
            return open_topic(self.context, row)

        def open_or_create(name: str) -> Topic:  # an ephemeral topic is deleted when its last holder leaves
            return self._open_or_create(name, lambda dry_run: dry_run.push(data), 1, create)

        by_name(open_or_create, lambda find: find(name).push(data), retries_replacements=True)
        return count

    def pubsub_channels(self, pattern: str) -> list[str]:
        names = {*subscription.names for subscription in self.context.coordinator.subscriptions()}
        return sorted(filter(compile_glob(pattern).match, names))

    def pubsub_numsub(self, names: list[str]) -> dict[str, int]:
        subscriptions = self.context.coordinator.subscriptions()
        return {name: sum(name in subscription.names for subscription in subscriptions) for name in names}

    def pubsub_numpat(self) -> int:
        return len({*subscription.patterns for subscription in self.context.coordinator.subscriptions()})

    def now_us(self) -> int:
        return self.context.now_us()

    def stats(self, topic: str | None, *, with_space: bool = True) -> dict[str, Any]:
        return stats(self.context, topic, with_space=with_space)

    def maintain(
        self, progress: Progress | None, grace_us: int | None, optimized_id: str | None = None
    ) -> MaintenanceReport:
        report = maintain(self.context, progress, grace_us=grace_us, optimized_id=optimized_id)
        self.context.release_removed_files()
        return report

    def set_cold_store(self, url: object, adopt: bool) -> None:
        self.context.check_open(write=True)
        self.context.storage.set_cold_store(url, adopt=adopt)

    def check_cold_store(self) -> str | None:
        return self.context.cold.find_problem()

    def see_cold_store(self) -> None:
        """The engine always reads objects directly."""

    def begin_maintenance(self) -> None:
        with keeping_format():  # background maintenance waits until a write has raised the format
            self.context.check_open(write=True)
        self.context.start_scheduler(MaintenanceScheduler.try_start)

    def verify(self, progress: Progress | None, sample: float | None) -> VerifyReport:
        return verify(self.context, progress, sample=sample)

    # Operations for brokers

    def begin_serving(self) -> None:
        """Allows background maintenance, even of a copy that has not been written to."""
        self.context.is_live = True
        if self.context.scheduler is None:
            release_files_while_open(self.context)

    def warm(self) -> None:
        """Starts to load the archived segments at which subscribers are waiting."""
        warming.warm(self.context)

    def cold_warning(self) -> str | None:
        return self.context.cold.warning()

    def topic_ids(self) -> dict[str, str]:
        """The name of each topic, by ID."""
        return self.context.catalog.topic_names_by_id()

    def topics_named(self, names: Collection[str]) -> list[Topic]:
        """Returns the named topics that exist, in one query."""
        self.context.check_open()
        self.context.release_deleted()
        rows = [row for row in self.context.catalog.topics(names) if not is_hidden(row.name)]
        for row in rows:
            self.context.metadata(row.id).cache_schema(row)
        return [open_topic(self.context, row) for row in rows]

    def waiting_read(self, seconds: float) -> WaitingRead:
        return WaitingRead(self.context, seconds)

    def column_bounds(
        self, topic: Topic, slices: Sequence[Slice], names: Sequence[str], *, batches: bool
    ) -> Iterable[tuple[int, int, int, tuple[Bounds | None, ...]]]:
        return log_reader(topic).bounds(slices, names, batches=batches)

    def lineages(self, names: Sequence[str] | None) -> dict[str, TopicLineages]:
        self.context.check_open()
        return self.context.catalog.topic_lineages(names)

    def append(self, topic: Topic, requests: Sequence[tuple[int, Append]]) -> None:
        successors.append_all(topic, topic._log, requests, 0)

    @property
    def groups(self) -> GroupCatalog:
        return self.context.catalog.groups

    def topic_rows(self, topic_ids: Collection[str]) -> list[TopicRow]:
        return replaced_lookup.find_by_ids(self.context, topic_ids, with_retired=True)

    def writer_topics(self, writer_id: str) -> Iterable[str]:
        """The names of the topics that a writer has committed to."""
        return self.context.catalog.writer_topics(writer_id)

    def object_topics(self, digest: str) -> list[str]:
        """The IDs of the topics whose records refer to an object."""
        return self.context.catalog.objects.topic_ids(digest)

    def check_staged(self, file: StagedFile) -> None:
        """Raises StagedFileMissing unless a client's description matches the staged file."""
        check_description(self.context.sink, file, self.context.metadata(file.topic_id))

    def hold_topic(self, topic: Topic) -> ephemeral.TopicHolder:
        """Keeps an ephemeral topic alive until the holder is released."""
        return ephemeral.TopicHolder(self.context, topic)

    def subscription(self) -> Registration:
        """Lets a caller that reads topics by itself count as a subscription."""
        return self.context.coordinator.registration()

    def upload(self) -> contextlib.AbstractContextManager[ObjectUpload]:
        """Receives an object in pieces. Call `push_upload` inside the block to keep it."""
        return objects.upload(self.context)

    def stage_upload(self, topic_id: str, upload: ObjectUpload) -> None:
        objects.stage_upload(self.context, topic_id, upload)

    def push_upload(
        self,
        topic: Topic,
        upload: ObjectUpload,
        value: Any,
        pairs: HeaderPairs,
        key: bytes | str | None,
        timestamp: Timestamp,
        partition: int | None,
    ) -> Position:
        record = ObjectRecord(value, key, pairs, timestamp, partition)
        return objects.push_upload(self.context, topic.id, upload, record, topic.push)
