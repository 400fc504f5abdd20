"""The interface behind `Store`, implemented by `jjq.engine.backend` and `jjq.client.backend`."""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple, Protocol

import pyarrow as pa

from jjq.access.stage import CommitRequest, Stage
from jjq.access.store_state import StoreState
from jjq.access.topic_log import TopicReader
from jjq.api.consume.channel import Channel
from jjq.api.consume.groups import GroupInfo
from jjq.api.consume.pubsub import PubSub
from jjq.api.consume.subscriber import Subscriber
from jjq.api.dry_run import DryRunTopic
from jjq.api.jobs import Jobs
from jjq.api.pipes import Pipes
from jjq.api.topic import Topic
from jjq.api.views import Views
from jjq.api.writer_positions import WriterPositions
from jjq.config import MAX_RECORD_BYTES
from jjq.errors import JjqError, TopicExists, TopicNotFound
from jjq.model import (
    EPHEMERAL,
    Commit,
    LogPosition,
    ObjectInfo,
    Record,
    Slice,
    StagedFile,
    TopicOffsets,
    Where,
    WriterInfo,
    is_hidden,
)
from jjq.reports import BrokerInfo, MaintenanceReport, Progress, VacuumReport, VerifyReport


class RedactionStep(NamedTuple):
    """The records that one step has changed or counted, and the progress of its phase.

    `copied_records` counts those in replaced topics and dead letters. Only the last step has `copies`, which lists the
    places that the redaction does not cover.
    """

    records: int = 0
    done: int = 0
    total: int = 0
    copies: list[dict[str, str]] | None = None
    copied_records: int = 0

    def added_to(self, totals: RedactionStep) -> RedactionStep:
        """Returns this step, with the counts of the earlier ones added."""
        return self._replace(
            records=totals.records + self.records, copied_records=totals.copied_records + self.copied_records
        )


class Backend(Protocol):
    """Each method is documented under the same name in `Store`, which checks the arguments before calling it."""

    state: StoreState
    create_topics: bool
    default_partitions: int = 1  # of a topic created on first use, unless it is ephemeral

    @property
    def pipes(self) -> Pipes: ...
    def close(self) -> None: ...
    def create_topic(
        self, name: str, partitions: int | None, schema: pa.Schema | None, exist_ok: bool, settings: dict[str, Any]
    ) -> Topic: ...
    def topic(self, name: str) -> Topic: ...
    def topic_by_id(self, topic_id: str, name: str | None = None) -> Topic: ...
    def topics(self) -> list[Topic]: ...
    def offsets(self, names: list[str] | None, matching: Callable[[str], bool] | None) -> dict[str, TopicOffsets]: ...
    def alter_topic(
        self,
        name: str,
        partitions: int | None,
        added_columns: pa.Schema | None,
        settings: dict[str, Any],
        changed_columns: pa.Schema | None,
    ) -> Topic: ...
    def delete_topic(self, name: str) -> None: ...
    def draft_topic(
        self, name: str, mode: str, partitions: int | None, schema: pa.Schema | None, settings: dict[str, Any]
    ) -> Topic: ...
    def swap_topic(self, name: str, expected: TopicOffsets | None, batch: CommitRequest) -> Topic: ...
    def revert_topic(self, store: Any, name: str, force: bool) -> Topic: ...
    def erase_replaced(self, name: str) -> bool: ...
    def vacuum(self, name: str, hours: float | None, force: bool) -> VacuumReport: ...
    def redact(
        self, name: str, where: Where, columns: list[str] | None, only_count: bool
    ) -> Iterator[RedactionStep]: ...
    def rename_topic(self, name: str, new_name: str) -> Topic: ...
    def jobs(self) -> Jobs: ...
    def views(self) -> Views: ...
    def namespaces(self) -> list[str]: ...
    def set_namespace(self, name: str, declared: bool) -> bool: ...
    def reader(self, topic_id: str, name: str) -> TopicReader: ...
    def read_slices(
        self, slices: list[Slice], schema: pa.Schema, metadata: Sequence[str], target_bytes: int
    ) -> Iterator[pa.RecordBatch]: ...
    def see_files(self, directory: Path) -> None: ...
    def await_records(self, end_offsets: Sequence[tuple[str, int, int]], seconds: float) -> bool: ...
    def follow(
        self,
        topic: Topic,
        start_positions: Mapping[int, LogPosition],
        columns: Sequence[str] | None,
        new_partitions: bool,
    ) -> Iterator[list[Record]]: ...
    def stage(
        self, default_partition: int, owner: tuple[str, int] | None, inline_bytes: int, statement_id: str | None = None
    ) -> Stage: ...
    def commit(self, request: CommitRequest) -> Commit: ...
    def discard(self, staged: list[StagedFile]) -> None: ...
    def brokers(self) -> list[BrokerInfo]: ...
    def last_run(self, writer_id: str) -> str | None:
        """Return the `RunId` of a writer's last batch as text, or None if there is no such writer."""

    def writers(self) -> list[WriterInfo]: ...
    def writer_positions(self) -> WriterPositions: ...
    def reset_writer(self, writer_id: str) -> bool: ...
    def open_object(self, digest: str) -> IO[bytes]: ...
    def list_objects(self) -> list[ObjectInfo]: ...
    def create_subscriber(
        self, topic: str, name: str | None, start: Any, on_data_loss: str | None, exist_ok: bool
    ) -> Subscriber: ...
    def subscriber(self, name: str) -> Subscriber: ...
    def subscribers(self, topic: str | None) -> list[Subscriber]: ...
    def delete_subscriber(self, name: str) -> None: ...
    def channel(
        self,
        topic: str,
        name: str,
        create: bool,
        settings: dict[str, Any],
        max_in_flight: int,
        clock: Callable[[], int],
    ) -> Channel: ...
    def channels(self, topic: str | None) -> list[Channel]: ...
    def delete_channel(self, topic: str, name: str) -> None: ...
    def list_groups(self, topic: str | None) -> list[GroupInfo]: ...
    def group(self, name: str) -> GroupInfo: ...
    def reset_group(self, name: str, start: Any, topic: str | None, create: bool) -> GroupInfo: ...
    def delete_group(self, name: str, topic: str | None) -> None: ...
    def abort_transaction(self, name: str) -> bool: ...
    def pubsub(self, settings: dict[str, Any]) -> PubSub: ...
    def publish(self, name: str, data: bytes | str) -> int: ...
    def pubsub_channels(self, pattern: str) -> list[str]: ...
    def pubsub_numsub(self, names: list[str]) -> dict[str, int]: ...
    def pubsub_numpat(self) -> int: ...
    def now_us(self) -> int: ...
    def stats(self, topic: str | None, *, with_space: bool = True) -> dict[str, Any]:
        """See `Store.stats`. Without `with_space`, it omits the hidden topics and does not measure the store's size."""

    def maintain(
        self, progress: Progress | None, grace_us: int | None, optimized_id: str | None = None
    ) -> MaintenanceReport: ...
    def set_cold_store(self, url: object, adopt: bool) -> None: ...
    def check_cold_store(self) -> str | None: ...
    def see_cold_store(self) -> None: ...
    def begin_maintenance(self) -> None: ...
    def verify(self, progress: Progress | None, sample: float | None) -> VerifyReport: ...

    def fill_draft(
        self,
        draft_id: str,
        source_id: str,
        contents: Sequence[StagedFile | Slice],
        source_end_offsets: Mapping[str, int] | None = None,
    ) -> None:
        """Commits `contents` to a draft in order. Each entry is a staged file, or a slice of the topic `source_id`.

        The source must be a topic with the draft's name. If `source_end_offsets` is given, the records keep their
        append times. It maps each staged file's ID to the end offset of the source records that the file rewrites.
        `Store` has no such method.
        """

    def read_staged_keys(self, staged: Sequence[StagedFile]) -> Iterator[pa.RecordBatch]:
        """Yields the record keys of staged files as `STAGED_KEYS`, some perhaps twice. `Store` has no such method."""

    def end_statement(self, statement_id: str, topic_ids: Sequence[str]) -> None:
        """Removes a statement's uncommitted files from these topics, and lets maintenance remove any others."""

    def stage_object(self, topic_id: str, content: bytes) -> None:
        """Stores a large object for a record that a commit will add. Without that record, it expires after a day."""

    def max_value_bytes(self) -> int:
        """The limit that a broker puts on each value, in addition to the topic's limit on records."""
        return MAX_RECORD_BYTES

    def topic_on_first_use(self, name: str, use: Callable[[Topic], object], **settings: Any) -> Topic:
        """Opens a topic. A missing one is created if the store allows that and `use` succeeds in a dry run."""
        partitions = 1 if settings.get("ephemeral") or name.endswith(EPHEMERAL) else self.default_partitions
        return self._open_or_create(
            name, use, partitions, lambda: self.create_topic(name, partitions, None, False, settings)
        )

    def _open_or_create(
        self, name: str, use: Callable[[Topic], object], partitions: int, create: Callable[[], Topic]
    ) -> Topic:
        try:
            return self.topic(name)
        except TopicNotFound:
            if not self.create_topics or self.state.read_only or is_hidden(name):
                raise
        try:
            use(DryRunTopic(name, partitions))
        except JjqError:
            with contextlib.suppress(TopicNotFound):
                return self.topic(name)  # created meanwhile, possibly with settings that allow this use
            raise
        while True:  # other processes may create and delete the topic at any time
            with contextlib.suppress(TopicExists):
                return create()
            with contextlib.suppress(TopicNotFound):
                return self.topic(name)
