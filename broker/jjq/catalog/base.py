"""Catalog operations, independent of the database driver.

Each method is one transaction. Callers hold a partition's lock while they move its end. Times are in microseconds.
"""

import dataclasses
import itertools
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path

import pyarrow as pa

from jjq.catalog import renames, versions
from jjq.catalog.channels import ChannelState, channel_row, set_append_only
from jjq.catalog.continuations import numbered_by
from jjq.catalog.dormant import DormantTopics
from jjq.catalog.file_links import FileLinks, link_topics
from jjq.catalog.groups import GroupCatalog
from jjq.catalog.history import HistoryCatalog
from jjq.catalog.leases import inserted_id
from jjq.catalog.meta_keys import Meta, MetaKey, Owner, keys_owned_by
from jjq.catalog.objects import ObjectCatalog
from jjq.catalog.released_names import forget_changed, release
from jjq.catalog.rows import (
    MAX_OFFSET,
    Driver,
    PartitionRow,
    Positions,
    Statements,
    add_garbage,
    check_current,
    insert_schema,
    insert_topic,
    schema_of_bytes,
    topic_deleted_error,
    topic_row,
    topic_update,
    transaction,
    unpack_positions,
)
from jjq.catalog.snapshot_rows import drop_snapshots
from jjq.catalog.snapshots import SnapshotCatalog
from jjq.catalog.transactions import check_committable
from jjq.catalog.uploads import UploadCatalog
from jjq.catalog.views import is_view
from jjq.catalog.writers import known_batch
from jjq.errors import SubscriberBusy, TopicDeleted
from jjq.history.epochs import TopicLineages
from jjq.history.stored_config import StoredConfig
from jjq.history.writer_names import WriterName
from jjq.model import (
    ChannelRow,
    LogPosition,
    Segment,
    SubscriberRow,
    TopicRow,
    WriterInfo,
    is_hidden,
)

_MAX_NAMES = 10_000


class Catalog:
    """The catalog of one store."""

    def __init__(self, driver: Driver, has_lost_lock: Callable[[Statements, str], bool] | None = None) -> None:
        """Wraps a database driver.

        A store whose locks can expire passes `has_lost_lock`, which tells whether this process has lost the lock of a
        scope; see `Driver.scoped`.
        """
        self.driver = self._driver = driver
        self.retry = driver.retry
        self._has_lost_lock = has_lost_lock
        self.objects = ObjectCatalog(driver)
        self.history = HistoryCatalog(driver)
        self.snapshots = SnapshotCatalog(driver)
        self.uploads = UploadCatalog(driver)
        self.links = FileLinks(driver)
        self.groups = GroupCatalog(driver)
        self.dormant = DormantTopics(driver)
        self._names: dict[str, str] = {}  # topic names by ID, for errors about deleted topics

    def problems(self) -> list[str]:
        """Runs the database's integrity check and returns its findings."""
        return self.driver.problems()

    def check_not_replaced(self) -> None:
        """Raises StoreError if the catalog was removed or replaced after it was opened."""
        self.driver.check_not_replaced()

    def backup(self, target: Path) -> None:
        """Writes a consistent copy to a new file. Other processes may keep writing."""
        self.driver.backup(target)

    def meta(self, key: MetaKey) -> str | None:
        row = self.driver.row("meta", key=key)
        return None if row is None else str(row[0])

    @transaction
    def set_meta(self, key: MetaKey, value: str, *, durable: bool = True) -> None:
        with self.driver.scoped(f"meta {key}").write(durable=durable) as tx:
            tx.run("set_meta", key=key, value=value)

    @transaction
    def claim_meta(self, key: MetaKey, value: str) -> bool:
        """Sets a key unless it exists. Returns whether it now has this value."""
        with self.driver.scoped(f"meta {key}").write(durable=True) as tx:
            tx.run("add_meta", key=key, value=value)
        return self.meta(key) == value

    # Topics

    def topic(self, name: str) -> TopicRow | None:
        row = self.driver.row("topic_by_name", name=name)
        return None if row is None else self._remember_name(topic_row(row))

    def topic_by_id(self, topic_id: str) -> TopicRow | None:
        row = self.driver.row("topic_by_id", id=topic_id)
        return None if row is None else self._remember_name(topic_row(row))

    def topics(self, names: Collection[str] | None = None) -> list[TopicRow]:
        """All topics, including hidden ones, or the named ones that exist."""
        query = "topics" if names is None or any(map(is_hidden, names)) else "visible_topics"
        return [
            self._remember_name(topic_row(row)) for row in self.driver.rows(query) if names is None or row[1] in names
        ]

    def visible_topics(self) -> list[TopicRow]:
        return [self._remember_name(topic_row(row)) for row in self.driver.rows("visible_topics")]

    def awake_topics(self) -> list[TopicRow]:
        """All topics except the replaced ones that are dormant; see `dormant.py`."""
        return [self._remember_name(row) for row in self.dormant.awake_topics()]

    def _remember_name(self, row: TopicRow) -> TopicRow:
        self.cache_name(row.id, row.name)
        return row

    def cache_name(self, topic_id: str, name: str) -> None:
        """Caches a topic's name, so that errors can include it after the topic is deleted."""
        if len(self._names) >= _MAX_NAMES and topic_id not in self._names:
            self._names.clear()  # bounds memory when topics are created and deleted continually
        self._names[topic_id] = name

    def name_of(self, topic_id: str) -> str | None:
        """A topic's name when this process last saw it, if it has."""
        return self._names.get(topic_id)

    def deleted_error(self, topic_id: str) -> TopicDeleted:
        """Builds the error for a deleted topic, with its name if this process has seen it."""
        return topic_deleted_error(topic_id, self._names.get(topic_id))

    def partition_count(self, topic_id: str) -> int:
        """Returns the current number of partitions. Raises TopicDeleted."""
        row = self.driver.row("partition_count", topic_id=topic_id)
        if row is None:
            raise self.deleted_error(topic_id)
        return int(row[0])

    def check_current(self, topic_id: str, name: str | None = None) -> int:
        """Returns a topic's partition count. Raises TopicDeleted if it was deleted, replaced or renamed from `name`."""
        return check_current(self.driver, topic_id, name, self.name_of)

    def namespaces(self) -> list[str]:
        return [name for (name,) in self.driver.rows("namespaces")]

    def set_namespace(self, name: str, is_declared: bool) -> bool:
        """Declares or drops a namespace. Returns whether anything changed."""
        return self.driver.run("add_namespace" if is_declared else "drop_namespace", durable=True, name=name) > 0

    def topic_lineages(self, names: Sequence[str] | None) -> dict[str, TopicLineages]:
        """Returns the lineages of each visible topic's partitions, by topic name, in one query.

        `names` selects the topics, and None selects all. Names that do not exist are left out.
        """
        is_single = names is not None and len(names) == 1
        rows = (
            self.driver.rows("lineages_of_topic", name=names[0])
            if names and is_single
            else self.driver.rows("lineages_of_topics")
        )
        name_filter = None if names is None else set(names)
        topics: dict[str, TopicLineages] = {}
        for name, topic_id, created_at, lineage, config in rows:
            if (name_filter is None or name in name_filter) and not is_hidden(name):
                if name not in topics:
                    topics[name] = TopicLineages(topic_id, created_at, [], numbered_by(topic_id, config))
                topics[name].lineages.append(lineage)
        return topics

    def topic_names_by_id(self) -> dict[str, str]:
        """Returns the names of the visible topics by ID."""
        return dict(self.driver.rows("topic_ids"))

    def topic_names(self) -> list[str]:
        return [row[0] for row in self.driver.rows("topic_names")]

    def ephemeral_topics(self) -> list[tuple[str, str]]:
        """Returns (name, boot ID) for every ephemeral topic."""
        return [
            (name, StoredConfig.parse(config).settings.boot_id) for name, config in self.driver.rows("ephemeral_topics")
        ]

    def pause_topic(self, topic_id: str, name: str, paused: bool) -> None:
        if not self.driver.run("pause_topic", durable=True, topic_id=topic_id, paused=int(paused)):
            raise topic_deleted_error(topic_id, name)

    def topic_is_paused(self, topic_id: str, name: str) -> bool:
        row = self.driver.row("topic_paused", topic_id=topic_id)
        if row is None:
            raise topic_deleted_error(topic_id, name)
        return bool(row[0])

    def schemas(self, topic_id: str) -> dict[int, pa.Schema | None]:
        rows = self.driver.rows("topic_schemas", topic_id=topic_id)
        return {version: schema_of_bytes(data) for version, data in rows}

    @transaction
    def add_topic(self, topic: TopicRow, boot_id: str, prefix_max_ts: int) -> bool:
        """Adds a topic with its partitions. Returns False, without changes, if the name or ID is taken."""
        with self.driver.write(durable=True) as tx:
            if (
                tx.row("topic_by_name", name=topic.name)
                or is_view(tx, topic.name)
                or tx.row("topic_by_id", id=topic.id)
            ):
                return False
            insert_topic(tx, topic, {topic.schema_version: topic.schema})
            self._add_partitions(tx, topic, range(topic.partitions), boot_id, prefix_max_ts)
            lineage = renames.first_lineage(topic)
            if lineage:
                tx.run("add_topic_lineage", topic_id=topic.id, number=lineage)
                tx.run("set_topic_lineage", topic_id=topic.id, number=lineage)
            versions.record_creation(tx, topic, lineage)
            return True

    @staticmethod
    def _add_partitions(tx: Statements, topic: TopicRow, numbers: range, boot_id: str, prefix_max_ts: int) -> None:
        rows = (PartitionRow(topic.id, n, 0, 0, None, topic.schema_version, 0, boot_id, prefix_max_ts) for n in numbers)
        tx.run_many("add_partition", map(dataclasses.asdict, rows))

    # Partitions

    def partition(self, topic_id: str, partition: int) -> PartitionRow:
        """Raises TopicDeleted if the topic no longer exists."""
        return self.read_partition(self.driver, topic_id, partition)

    def read_partition(self, tx: Statements | Driver, topic_id: str, partition: int) -> PartitionRow:
        row = tx.row("partition", topic_id=topic_id, partition=partition)
        if row is None:
            raise self.deleted_error(topic_id)
        return PartitionRow(*row)

    def partitions(self, topic_id: str) -> list[PartitionRow]:
        rows = self.driver.rows("partitions", topic_id=topic_id)
        if not rows:
            raise self.deleted_error(topic_id)
        return [PartitionRow(*row) for row in rows]

    @transaction
    def partitions_by_topic(self, names: Iterable[str] | None = None) -> list[tuple[str, PartitionRow]]:
        """Returns (topic name, partition) pairs from one snapshot: for all topics in order, or for the named ones."""
        if names is None:
            rows = self.driver.rows("partitions_by_topic")
        else:
            with self.driver.snapshot() as tx:
                rows = [*tx.rows("partitions_by_name", name=name) for name in names]
        partitions = [(str(row[0]), PartitionRow(*row[1:])) for row in rows]
        for topic, row in partitions:
            self.cache_name(row.topic_id, topic)
        return partitions

    @transaction
    def segments(
        self, topic_id: str, partition: int, start: int = 0, end: int = MAX_OFFSET
    ) -> tuple[PartitionRow, list[Segment]]:
        """Returns the partition and its segments that overlap `[start, end)`, from one snapshot."""
        with self.driver.snapshot() as tx:
            row = self.read_partition(tx, topic_id, partition)
            rows = tx.rows("segments_in", topic_id=topic_id, partition=partition, start_offset=start, end_offset=end)
        return row, [segment for segment in itertools.starmap(Segment, rows) if segment.end > start]

    def segment(self, uuid: str) -> tuple[str, int, Segment] | None:
        """Returns (topic ID, partition, segment), or None if the segment is not live."""
        row = self.driver.row("segment_by_uuid", uuid=uuid)
        return None if row is None else (row[0], row[1], Segment(*row[2:]))

    def first_segment_reaching(self, topic_id: str, partition: int, ts: int) -> Segment | None:
        """Returns the first segment at which the partition's running maximum timestamp reaches `ts`."""
        row = self.driver.row("first_segment_reaching", topic_id=topic_id, partition=partition, ts=ts)
        return None if row is None else Segment(*row)

    def first_segment_with(self, topic_id: str, partition: int, ts: int) -> Segment | None:
        """Returns the first segment that contains a timestamp of at least `ts`."""
        row = self.driver.row("first_segment_with", topic_id=topic_id, partition=partition, ts=ts)
        return None if row is None else Segment(*row)

    def segment_counts(self, topic_id: str) -> dict[int, tuple[int, int, int, int]]:
        """Returns (segments, bytes, segments awaiting compaction, lost records) by partition."""
        return {
            row[0]: (row[1], row[2], row[3], row[4]) for row in self.driver.rows("segment_counts", topic_id=topic_id)
        }

    def stored_bytes(self) -> int:
        """Returns the total size of the closed segments of all topics."""
        return sum(
            counts[1]
            for topic_id, *_ in self.driver.rows("topics")
            for counts in self.segment_counts(topic_id).values()
        )

    def pushed_bytes(self, topic_id: str) -> int:
        """Returns the size of all segments ever added to a topic, including removed ones."""
        row = self.driver.row("pushed_bytes", topic_id=topic_id)
        return 0 if row is None else int(row[0])

    def segments_by_kind(self, topic_id: str) -> dict[str, tuple[int, int]]:
        """Returns (count, bytes) of closed segments by kind: `arrows`, `arrow` or `lost`."""
        return {row[0]: (row[1], row[2]) for row in self.driver.rows("segments_by_kind", topic_id=topic_id)}

    def lineages(self, topic_id: str, partition: int, after: int) -> list[tuple[int, int]]:
        """Returns (number, start offset) for the lineages later than `after`."""
        rows = self.driver.rows("lineages", topic_id=topic_id, partition=partition, after=after)
        return [(row[0], row[1]) for row in rows]

    def has_cursor_beyond(self, topic_id: str, partition: int, end: int) -> bool:
        """Whether a subscriber or channel is past `end`, with no later lineage that sends it back there."""
        return self.driver.row("cursor_beyond", topic_id=topic_id, partition=partition, end_offset=end) is not None

    # Exactly-once writers

    def find_batch(self, writer_id: str, batch_id: int, query_id: str | None) -> Positions | None:
        """Returns the positions of a committed batch, or None for a new one. Raises WriterConflict."""
        return known_batch(self.driver, writer_id, batch_id, query_id)

    def writer_topics(self, writer_id: str) -> set[str]:
        """Returns the names of the topics that a writer's remembered batches were written to."""
        rows = self.driver.rows("writer_batches", writer_id=writer_id)
        table = WriterName(writer_id).table  # its batches are stored under another name
        target_names = {table} if table and self.topic(table) else set()
        return target_names | {*unpack_positions(positions) for _, positions in rows}

    def claim_batch(self, writer_id: str, batch_id: int, run_id: str) -> bool:
        """Assigns a committed batch to a query run. Returns False if that run has already submitted it."""
        return (
            self.driver.run("claim_writer_batch", durable=True, writer_id=writer_id, batch_id=batch_id, run=run_id) > 0
        )

    def writers(self) -> list[WriterInfo]:
        return [WriterInfo(*row) for row in self.driver.rows("writers")]

    @transaction
    def drop_writer(self, writer_id: str) -> bool:
        with self.driver.write(durable=True) as tx:
            tx.run("drop_writer_batches", writer_id=writer_id)
            tx.run_many("drop_meta", keys_owned_by(Owner.WRITER, writer_id))
            tx.run("set_meta", key=Meta.WRITER_RESET.key(), value=str(self.driver.now_us()))
            return tx.run("drop_writer", id=writer_id) > 0

    # Changes and deletion

    def advance_start(self, topic_id: str, partition: int, start: int, garbage: Sequence[str], due_at: int) -> None:
        """`HistoryCatalog.advance_starts` for one partition."""
        self.history.advance_starts(topic_id, {partition: start}, garbage, due_at)

    @transaction
    def alter_topic(
        self, new_topic: TopicRow, boot_id: str, prefix_max_ts: int, also: Callable[[Statements], None] | None = None
    ) -> None:
        """Saves new settings, a new schema or more partitions. Consumers start new partitions at offset 0.

        `also` makes further changes in the same transaction. `boot_id` and `prefix_max_ts` are the initial values for
        the rows of new partitions.
        """
        with self.driver.write(durable=True) as tx:
            if not (row := tx.row("topic_by_id", id=new_topic.id)):
                raise self.deleted_error(new_topic.id)
            if also is not None:
                also(tx)
            has_new_schema = new_topic.schema_version != row[4]
            if has_new_schema:
                insert_schema(tx, new_topic.id, new_topic.schema_version, new_topic.schema)
            has_new_partitions = new_topic.partitions > row[2]
            if has_new_partitions:
                self._add_partitions(tx, new_topic, range(row[2], new_topic.partitions), boot_id, prefix_max_ts)
                tx.run("fill_cursors", topic_id=new_topic.id)
                tx.run("fill_channel_partitions", topic_id=new_topic.id)
            forget_changed(tx, topic_row(row), new_topic)
            versions.save_alteration(tx, topic_row(row), new_topic, topic_update(new_topic), self.driver.now_us())

    @transaction
    def drop_topic(self, topic_id: str, garbage: Sequence[str], due_at: int) -> None:
        """Deletes a topic with its segments and consumers, and marks the paths in `garbage` for removal at `due_at`.

        Its files stay linked to its table. Raises TopicInUse if a Kafka transaction has pending records for the topic.
        """
        with self.driver.write(durable=True) as tx:
            for row in tx.rows("topic_by_id", id=topic_id):
                topic = topic_row(row)
                now = self.driver.now_us()
                check_committable(tx, topic, None, now)
                renames.record_deletion(tx, topic, now)
                link_topics(tx, [topic], now)
            tx.run("retire_topic_uploads", topic_id=topic_id, now=self.driver.now_us())
            drop_snapshots(tx, topic_id, None, self.driver.now_us())
            for name in (
                "drop_topic_channel_leases",
                "drop_topic_channel_consumers",
                "drop_topic_channel_partitions",
                "drop_topic_meta",
                "drop_topic_channels",
                "drop_topic_cursors",
                "drop_topic_subscribers",
                "drop_topic_group_offsets",
                "drop_topic_producers",
                "drop_topic_commit_times",
                "drop_topic_feed_versions",
                "drop_removal_time",
                "drop_topic_sequenced",
                "drop_topic_segments",
                "drop_lineages",
                "drop_pushed",
                "drop_partitions",
                "drop_topic_schemas",
            ):
                tx.run(name, topic_id=topic_id)
            tx.run_both("drop_changed_blocks", "drop_topic", [{"topic_id": topic_id}])
            add_garbage(tx, garbage, due_at)

    def garbage(self, now: int | None = None) -> list[str]:
        """Returns the store-relative paths marked for removal: those due by `now`, or all of them."""
        rows = self.driver.rows("garbage") if now is None else self.driver.rows("garbage_due", now=now)
        return [row[0] for row in rows]

    def is_garbage(self, path: str) -> bool:
        """Whether a store-relative path is marked for removal."""
        return self.driver.row("garbage_row", path=path) is not None

    def ids_without_topic(self) -> list[str]:
        """Returns the topic IDs that rows refer to but that do not exist. An intact catalog has none."""
        return [row[0] for row in self.driver.rows("ids_without_topic")]

    # Subscribers

    def subscriber(self, name: str) -> SubscriberRow | None:
        row = self.driver.row("subscriber", name=name)
        return None if row is None else SubscriberRow(*row)

    def subscribers(self) -> list[SubscriberRow]:
        return [SubscriberRow(*row) for row in self.driver.rows("subscribers")]

    @transaction
    def add_subscriber(self, row: SubscriberRow, cursors: Mapping[int, LogPosition], topic: str | None = None) -> bool:
        """Adds a subscriber. Returns False if the name is taken.

        Raises TopicDeleted if its topic no longer has the name `topic`.

        Partitions missing from `cursors` start at offset 0.
        """
        with self.driver.write(durable=True) as tx:
            if tx.row("subscriber", name=row.name):
                return False
            check_current(tx, row.topic_id, topic, self.name_of)
            tx.run("add_subscriber", **dataclasses.asdict(row))
            tx.run_many("set_cursor", _cursor_values(row.id, cursors))
            tx.run("fill_cursors", topic_id=row.topic_id)
            return True

    @transaction
    def drop_subscriber(self, subscriber_id: str) -> bool:
        with self.driver.write(durable=True) as tx:
            release(tx, "subscriber", subscriber_id)
            return drop_subscriber(tx, subscriber_id)

    def cursors(self, subscriber_id: str) -> dict[int, LogPosition]:
        rows = self.driver.rows("cursors", subscriber_id=subscriber_id)
        return {partition: LogPosition(offset, lineage) for partition, offset, lineage in rows}

    def move_cursor(self, subscriber_id: str, partition: int, expected: int, offset: int, lineage: int) -> bool:
        """Moves a cursor. Returns False if it is no longer at `expected`, or the partition has left `lineage`."""
        changed_rows = self.driver.scoped(f"subscriber {subscriber_id}").run(
            "move_cursor",
            durable=False,
            subscriber_id=subscriber_id,
            partition=partition,
            expected=expected,
            next_offset=offset,
            lineage=lineage,
        )
        return changed_rows > 0

    def seek_count(self, subscriber_id: str) -> int:
        """Counts a subscriber's seeks. The count fences commits of records that were polled before the last one."""
        return _read_seek_count(self.driver, subscriber_id) or 0

    @transaction
    def set_cursors(
        self,
        subscriber_id: str,
        cursors: Mapping[int, LogPosition],
        *,
        only_forward: bool,
        seek_count: int | None = None,
    ) -> bool:
        """Moves a subscriber's cursors. Returns False, without changes, if the subscriber was deleted.

        With `only_forward`, no cursor moves back, and a later lineage counts as forward. Otherwise the move counts as a
        seek. Raises SubscriberBusy, without changes, if the stored number of seeks differs from a given `seek_count`,
        or if this process has lost the subscriber's lock.
        """
        scope = f"subscriber {subscriber_id}"
        with self.driver.scoped(scope).write(durable=False) as tx:
            if self._has_lost_lock is not None and self._has_lost_lock(tx, scope):
                raise fenced_error()
            if (count := _read_seek_count(tx, subscriber_id)) is None:
                return False
            if seek_count not in (None, count):
                raise fenced_error()
            if not only_forward:
                tx.run("set_meta", key=Meta.SEEKS.key(subscriber_id), value=str(count + 1))
            tx.run_many("advance_cursor" if only_forward else "set_cursor", _cursor_values(subscriber_id, cursors))
            return True

    # Channels

    def channel(self, topic_id: str, name: str) -> ChannelRow | None:
        row = self.driver.row("channel", topic_id=topic_id, name=name)
        return None if row is None else channel_row(row)

    def channels(self) -> list[ChannelRow]:
        """Returns all channels, ordered by topic and name."""
        return [channel_row(row) for row in self.driver.rows("channels")]

    def channel_state(self, row: ChannelRow) -> ChannelState:
        return ChannelState(self.driver, row)

    def channel_positions(self, channel_id: int) -> dict[int, LogPosition]:
        """Returns (fetch offset, lineage) by partition, or nothing if the channel was deleted."""
        rows = self.driver.rows("channel_places", channel_id=channel_id)
        return {partition: LogPosition(offset, lineage) for partition, offset, lineage in rows}

    @transaction
    def add_channel(
        self, row: ChannelRow, positions: Mapping[int, LogPosition], append_only: bool = False
    ) -> int | None:
        """Adds a channel and returns its ID, or None if the name is taken.

        Partitions missing from `positions` start at offset 0.
        """
        with self.driver.write(durable=True) as tx:
            check_current(tx, row.topic_id, row.topic)
            if not tx.run("add_channel", **dataclasses.asdict(row) | {"ordered": int(row.ordered)}):
                return None
            channel_id = inserted_id(tx)
            if append_only:
                set_append_only(tx, channel_id, True)
            position_rows = [
                {"channel_id": channel_id, "partition": partition, "fetch_offset": offset, "lineage": lineage}
                for partition, (offset, lineage) in positions.items()
            ]
            tx.run_many("add_channel_place", position_rows)
            tx.run("fill_channel_partitions", topic_id=row.topic_id)
            return channel_id

    def close(self) -> None:
        self.driver.close()


def drop_subscriber(tx: Statements, subscriber_id: str) -> bool:
    tx.run("drop_cursors", subscriber_id=subscriber_id)
    tx.run_many("drop_meta", keys_owned_by(Owner.SUBSCRIBER, subscriber_id))
    return tx.run("drop_subscriber", id=subscriber_id) > 0


def fenced_error() -> SubscriberBusy:
    return SubscriberBusy(
        "the subscriber was moved by a seek or taken over by another consumer after these records were polled, so "
        "the cursor was not changed; poll again to continue from the cursor",
        fenced=True,
    )


def _read_seek_count(reads: Statements | Driver, subscriber_id: str) -> int | None:
    """Returns the number of a subscriber's seeks, or None if it was deleted."""
    row = reads.row("subscriber_seeks", id=subscriber_id, key=Meta.SEEKS.key(subscriber_id))
    return None if row is None else int(row[0] or 0)


def _cursor_values(subscriber_id: str, cursors: Mapping[int, LogPosition]) -> list[dict[str, object]]:
    return [
        {"subscriber_id": subscriber_id, "partition": partition, "next_offset": offset, "lineage": lineage}
        for partition, (offset, lineage) in cursors.items()
    ]
