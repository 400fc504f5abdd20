"""The public class `Store`, which checks arguments and passes each call to its backend."""

import contextlib
import functools
import logging
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import IO, Any, Unpack, cast

import pyarrow as pa

from jjq.access.by_name import by_name
from jjq.access.data_loss import check_on_data_loss
from jjq.access.large_partitions import warn_of_large_partitions
from jjq.access.objects import digest_of
from jjq.access.read_point import ReadPoint
from jjq.access.stage import Stage, check_commit, check_staged
from jjq.access.topic_log import TopicReader
from jjq.api import notebook
from jjq.api.backend import Backend
from jjq.api.consume.channel import MAX_IN_FLIGHT, NOT_GIVEN, Channel
from jjq.api.consume.groups import GroupInfo, check_group_name
from jjq.api.consume.pubsub import PubSub
from jjq.api.consume.redis_compat import Name, SubscriberCounts, as_payload, as_text, text_list
from jjq.api.consume.subscriber import Subscriber
from jjq.api.continued_reads import tail_across_corrections
from jjq.api.handle import AsyncClosing, HidesInternals
from jjq.api.pipes import Pipes, settings_as_text
from jjq.api.pipes import pipe_not_found_error as pipe_not_found
from jjq.api.produce.open_producers import close_all
from jjq.api.produce.producer import Producer
from jjq.api.redaction import check_request, describe_copies, run_steps
from jjq.api.settings import PipeChanges, PipeOptions, ProducerSettings, PubSubSettings, TopicSettings
from jjq.api.topic import Topic
from jjq.api.vacuum import check_vacuum
from jjq.backends import open_engine
from jjq.base.checks import check_bool, check_int, check_list, check_number, short_repr, to_seconds
from jjq.base.clock import now_us
from jjq.base.imports import hide_lazy_imports, late_import
from jjq.base.patterns import check_pattern
from jjq.base.process_bound import ProcessBound
from jjq.base.single_columns import unwrap_column
from jjq.base.suggestions import suggest_keywords
from jjq.columns.copying import copy_value
from jjq.columns.definitions import to_schema
from jjq.columns.evolution import reordered_structs
from jjq.config import HOT_BYTES, Duration, check_partitions
from jjq.errors import Forbidden, InvalidArgument, InvalidName, StoreError, TopicNotFound
from jjq.filters.parameters import Params, bind
from jjq.format.sealed import BATCH_BYTES
from jjq.history.continuation import CORRECT
from jjq.history.versions import Change
from jjq.model import (
    DRAFT_PREFIX,
    Commit,
    LogPosition,
    ObjectInfo,
    Record,
    Slice,
    StagedFile,
    TopicOffsets,
    WriterInfo,
    check_name,
    check_topic,
)
from jjq.pipe_settings import PipeInfo, PipeSettings
from jjq.plans.added_key import add_key, spell_key
from jjq.plans.blanks import warning_of_lost_columns
from jjq.plans.corrections import EVERY_ROW, Correction
from jjq.plans.new_rows import is_in_memory, tables_of
from jjq.plans.provenance import read_point_of
from jjq.plans.repeating import replacement_as_conflict
from jjq.plans.restoring import Restore, describe_lowered_limits
from jjq.plans.target import WriteStore
from jjq.plans.trims import delete_backdated
from jjq.reports import BrokerInfo, DeltaExport, MaintenanceReport, Progress, VacuumReport, VerifyReport
from jjq.start import ReadPosition
lazy from jjq.engine.backend import Engine
lazy from jjq.storage.cache import HotStore
lazy from jjq.storage.context import Context
lazy from jjq.store.delta.export import Exporter
lazy from jjq.store.sql.query import QueryBinder

__dir__ = hide_lazy_imports(globals())

_log = logging.getLogger("jjq.topic")


@suggest_keywords(
    "create_subscriber",
    "channel",
    "stage",
    "commit",
    "verify",
    "export_delta",
    "follow_delta",
    "delete_rows",
    "overwrite_topic",
    "redact",
)
class Store(AsyncClosing, HidesInternals, ProcessBound):
    """An open store. Close it, or use a `with` block.

    It is thread-safe. An embedded store also works in forked children; a remote one does not. `location` is its
    directory or URL.
    """

    _internal = frozenset({
        "backend", "begin_maintenance", "boot_id", "check_open", "context", "engine", "hot",
    })  # fmt: skip
    url: str  # remote stores only
    _closing = False  # set before the producers are closed, so that no new one is created

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        create: bool = True,
        read_only: bool | None = None,
        lock_fd: int | None = None,
        hot_bytes: int = HOT_BYTES,
        create_topics: bool = True,
        data: str | os.PathLike[str] | None = None,
    ) -> None:
        """Like `jjq.open`, without background maintenance. Repair passes `lock_fd`; see `DirectoryStorage`."""
        engine = open_engine(
            path,
            create=create,
            read_only=read_only,
            lock_fd=lock_fd,
            hot_bytes=hot_bytes,
            create_topics=create_topics,
            data=data,
        )
        self._attach(engine)

    def _attach(self, backend: Backend) -> Store:
        """Initialises the store with its backend, and returns the store."""
        self.backend = backend
        self.id = backend.state.id
        self.read_only = backend.state.read_only
        self.location = backend.state.location  # the directory or URL
        self.path = Path(self.location)
        backend.state.delete_backdated = functools.partial(delete_backdated, cast(WriteStore, self))
        return self

    def _open(self, write: bool = False) -> Backend:
        """Returns the backend. Raises StoreClosed or, with `write`, StoreReadOnly."""
        self.check_open(write)
        return self.backend

    def _pipes(self, write: bool = False) -> Pipes:
        return self._open(write).pipes

    @property
    def create_topics(self) -> bool:
        """Whether missing topics are created on first use."""
        return self.backend.create_topics

    @create_topics.setter
    def create_topics(self, value: bool) -> None:
        self.backend.create_topics = value

    def close(self) -> None:
        """Flushes producers, syncs `interval` topics and closes the store. Closing it again has no effect."""
        try:
            self.backend.state.shared_calls.finish_writes()
            self._closing = True
            close_all(self)
        finally:
            self.backend.close()

    def check_open(self, write: bool = False) -> None:
        self.backend.state.check_open(write)

    def __enter__(self) -> Store:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        if self._closing:
            state = "closed"
        elif not hasattr(self, "engine"):
            state = "connected"
        elif self.read_only:
            state = "read-only"
        else:
            state = "open"
        return f"<Store {self.location!r} {state}>"

    def _repr_html_(self) -> str:
        return notebook.render(self, lambda: [notebook.topics_table(self.offsets().values())])

    # Topics

    def create_topic(
        self,
        name: str,
        *,
        partitions: int | None = None,
        schema: Any = None,
        exist_ok: bool = False,
        **settings: Unpack[TopicSettings],
    ) -> Topic:
        """Creates a topic, by default with one partition.

        `schema` is an Arrow or Polars schema, a frame, a dataclass, a pydantic model or a mapping of names to types.
        `settings` are those of `jjq.TopicConfig`, with `retention` and `segment_age` as durations. `key` names the
        columns that identify a row, and adds the column `_deleted`. With `exist_ok`, an existing topic is returned if
        it has the given partitions, settings and columns. It may have more columns, and in another order.
        Raises TopicExists, InvalidName, SchemaMismatch or InvalidArgument.
        """
        backend = self._open(write=True)
        checked_name = check_name(name, "topic")
        partitions = _check_optional(check_partitions, partitions)
        columns = _check_optional(to_schema, schema)
        topic = backend.create_topic(
            checked_name, partitions, columns, check_bool(exist_ok, "exist_ok"), dict(settings)
        )
        for struct in reordered_structs(topic.schema or (), columns or ()):
            logging.getLogger("jjq").warning(
                "topic %r has nested fields in the order %r, and a plain tuple fills them in that order; "
                "push them as objects or dicts, or declare them in that order",
                name,
                struct.names,
            )
        return topic

    def topic(self, name: str) -> Topic:
        """The topic with this name. Raises TopicNotFound, which suggests a similar name."""
        return self._open().topic(check_topic(name))

    def __contains__(self, name: object) -> bool:
        """Whether a topic with this name exists now."""
        try:
            self.topic(check_topic(name.name if isinstance(name, Topic) else name))
        except TopicNotFound, InvalidName:
            return False
        return True

    def topic_by_id(self, topic_id: str) -> Topic:
        """A new handle for the topic with this ID. Raises TopicDeleted."""
        return self._open().topic_by_id(topic_id)

    def topic_on_first_use(self, name: str, use: Callable[[Topic], object], **settings: Unpack[TopicSettings]) -> Topic:
        """Returns a topic, creating it with `settings` if it is missing and `create_topics` is set.

        Before that, `use` is tried on a stand-in that stores nothing, so an invalid first use creates no topic.
        """
        return self._open().topic_on_first_use(check_topic(name), use, **settings)

    def topics(self) -> list[Topic]:
        """All topics, sorted by name."""
        return self._open().topics()

    def offsets(
        self, names: Sequence[str] | None = None, *, matching: Callable[[str], bool] | None = None
    ) -> dict[str, TopicOffsets]:
        """The offsets of all topics, or of those selected by `names` and `matching`. Missing topics are omitted.

        This is cheap even for many topics, and keeps no file open. A damaged topic raises an error, because omitting it
        would look like a deletion.
        """
        return self._open().offsets(
            _check_optional(check_list, names, str, "names must be a list of topic names"), matching
        )

    def pause_topic(self, topic: Topic | str, paused: bool) -> None:
        """Pauses or resumes the channels of a topic, given as a handle or a name; see `Topic.pause`."""
        self._change_topic(topic, lambda handle: handle._log.set_paused(paused))

    def empty_topic(self, topic: Topic | str) -> None:
        """Removes all records of a topic, given as a handle or a name; see `Topic.empty`."""
        self._change_topic(topic, Topic.empty)

    def _change_topic(self, topic: Topic | str, change: Callable[[Topic], None]) -> None:
        """Applies `change` to a topic. After a concurrent correction, a name finds the new topic; a handle does not."""
        backend = self._open(write=True)
        if isinstance(topic, Topic):
            change(backend.topic_by_id(topic.id, topic.name))
        else:
            by_name(self.topic, lambda find: change(find(topic)))

    def alter_topic(
        self,
        name: str,
        *,
        partitions: int | None = None,
        add_columns: Any = None,
        change_columns: Any = None,
        **settings: Unpack[TopicSettings],
    ) -> Topic:
        """Changes settings, appends nullable columns or adds partitions. Running processes need no restart.

        `partitions` is the new total. Keys are then hashed over all partitions, so a key may move to another one.
        Consumers read new partitions from offset 0. `change_columns` gives existing columns wider types or new metadata.

        `key` gives a key to a topic that has none, by replacing it with a copy as `swap_topic` does. If a key is null or
        occurs twice, that raises InvalidArgument and changes nothing. The key and the partitions of a keyed topic
        cannot change.

        Raises SchemaMismatch for other schema changes, and InvalidArgument for fewer partitions or for a new or lower
        retention on a keyed topic.
        """
        backend = self._open(write=True)
        partitions = _check_optional(check_partitions, partitions)
        if settings.get("key") is not None:
            old_topic = self.topic(name)
            if not old_topic.key:
                if add_columns is not None or change_columns is not None:
                    raise InvalidArgument("a key cannot be added together with columns; change the columns first")
                add_key(self, old_topic, partitions, settings)
                return self.topic(name)
            settings["key"] = spell_key(old_topic, settings["key"])
        return backend.alter_topic(
            check_topic(name),
            partitions,
            _check_optional(to_schema, add_columns, "add_columns"),
            dict(settings),
            _check_optional(to_schema, change_columns, "change_columns"),
        )

    def delete_topic(self, name: str) -> None:
        """Deletes a topic with its records, consumers, drafts and replaced topics. Its users get TopicDeleted."""
        self._open(write=True).delete_topic(check_topic(name))

    def draft_topic(
        self,
        name: str,
        *,
        mode: str = "replace",
        partitions: int | None = None,
        schema: Any = None,
        **settings: Unpack[TopicSettings],
    ) -> Topic:
        """Creates a hidden topic to fill, which takes the name with `swap_topic`. Call it before reading the old topic.

        The definition is given as in `create_topic`. With `mode="overwrite"`, whatever is omitted comes from the old
        topic. With `mode="create"`, there must be no old topic. Other processes open the draft by its own `name`, and
        `delete_topic` discards it. Raises TopicInUse or TopicExists.
        """
        if mode not in ("create", "replace", "overwrite", CORRECT):
            raise InvalidArgument(f"mode must be 'create', 'replace' or 'overwrite', not {short_repr(mode)}")
        return self._open(write=True).draft_topic(
            check_name(name, "topic"),
            mode,
            _check_optional(check_partitions, partitions),
            _check_optional(to_schema, schema),
            dict(settings),
        )

    def swap_topic(
        self,
        draft: Topic | str,
        *,
        expected: TopicOffsets | None = None,
        writer_id: str | None = None,
        batch_id: int | None = None,
        query_id: str | None = None,
        run_id: str | None = None,
        staged: Sequence[StagedFile] = (),
        change: tuple[str, int | None] | Change | None = None,
        details: tuple[str, int | None, int | None, int | None, *tuple[str | None, ...]] | None = None,
    ) -> Topic:
        """Gives a draft its name in one transaction, and returns a new handle.

        The old topic is kept for a day, or for the `history` of a table without a key.

        Raises CommitConflict if the old topic has changed since `draft_topic`, or since `offsets` returned `expected`,
        and TopicInUse if it has subscribers, channels, groups or pipes. If `writer_id` has committed `batch_id` before,
        the draft is discarded instead; see `commit`. The rows of files that were `staged` for the old topic are first
        moved to the end of the draft; if the swap then fails, the draft is discarded. `change` and `details`
        are as in `commit`.
        """
        name = check_topic(draft.name if isinstance(draft, Topic) else draft)
        if not name.startswith(DRAFT_PREFIX):
            raise InvalidArgument(f"topic {name!r} is not a draft; pass the result of draft_topic")
        if not isinstance(expected, TopicOffsets | None):
            raise InvalidArgument(f"expected must be a value from Store.offsets, not {short_repr(expected)}")
        batch = check_commit(
            staged, writer_id, batch_id, query_id, run_id, rows_may_differ=True, change=change, details=details
        )
        if isinstance(draft, Topic):
            with warning_of_lost_columns(draft, self._open().topic):
                return self._open(write=True).swap_topic(name, expected, batch)
        return self._open(write=True).swap_topic(name, expected, batch)

    def revert_topic(self, name: str, *, force: bool = False) -> Topic:
        """Replaces a topic with a copy of the one that it replaced. A second call undoes that.

        If the last overwrite of a topic without a key only appended, the copy has its earlier records instead.
        The copy's offsets follow the present end. It reuses the sealed segments, and writes any bases again.
        Raises TopicNotFound if none is kept, TopicInUse, or, without `force`, CommitConflict if the topic has gained
        records since it was swapped in.
        """
        backend = self._open(write=True)
        old_config = None
        with contextlib.suppress(TopicNotFound, Forbidden):  # the revert reports these
            old_config = backend.topic(check_name(name, "topic")).config
        topic = backend.revert_topic(self, name, check_bool(force, "force"))
        if old_config is not None:
            limits = describe_lowered_limits(old_config, topic.config)
            if limits:
                _log.warning("the revert of topic %r lowered %s; `jjq topic alter` changes that", name, limits)
        return topic

    def erase_replaced(self, name: str) -> bool:
        """Deletes all topics that this one replaced, and all its drafts. Returns False if there are none.

        An overwrite or rebuild that is still running fails, because its draft may hold the rows that are being erased.
        """
        return self._open(write=True).erase_replaced(check_name(name, "topic"))

    def vacuum(self, name: str, hours: float | None = None, *, force: bool = False) -> VacuumReport:
        """Erases the rows that were replaced or deleted at least `hours` ago, and their files. This cannot be undone.

        Current rows and later changes stay. It may erase rows within the table's `history`, but changes no setting.
        Without `hours`, the period is the property `delta.deletedFileRetentionDuration`, or else 7 days or a longer
        `history`. The report names the copies in other topics and in exports, which stay.

        It waits up to 30 seconds for active readers that still need those rows. If any reader then does, it raises
        TopicInUse before any change, unless `force` is set.
        """
        arguments = check_vacuum(name, hours, force)
        return self._open(write=True).vacuum(*arguments)

    def rename_topic(self, name: str, new_name: str) -> Topic:
        """Renames a topic and discards its drafts. Returns a new handle, or raises TopicExists or TopicInUse."""
        return self._open(write=True).rename_topic(check_name(name, "topic"), check_name(new_name, "topic"))

    def namespaces(self) -> list[str]:
        """The sorted names that `create_namespace` has declared."""
        return self._open().namespaces()

    def create_namespace(self, name: str) -> bool:
        """Declares a prefix of topic names, so that SQL knows it while it is empty. Returns False if it is declared."""
        return self._open(write=True).set_namespace(check_name(name, "topic"), declared=True)

    def delete_namespace(self, name: str) -> bool:
        """Undoes `create_namespace`, and deletes no topic. Returns False if the name is not declared."""
        return self._open(write=True).set_namespace(check_name(name, "topic"), declared=False)

    # Corrections

    def _start_correction(self, name: str, read_at: ReadPoint | None = None, rows: Any = None) -> Correction:
        """Starts a correction of a topic as of `read_at`, or else as of the point at which `rows` were read, if known."""
        if not isinstance(read_at, ReadPoint | None):
            raise InvalidArgument(f"read_at must be a point from ReadPoint.of, not {short_repr(read_at)}")
        topic = self._open(write=True).topic(check_name(name, "topic"))
        point = read_at or read_point_of(rows, topic)
        return Correction(cast(WriteStore, self), topic, point, is_strict=read_at is not None)

    def delete_rows(self, name: str, where: str, *, params: Params = None) -> int:
        """Deletes the rows for which a SQL condition is true, in one transaction, and returns their number.

        `where` and `params` are as in `Topic.read`. A keyed topic gets a delete for each row. Any other topic is continued
        by a copy of its remaining records, unless nothing matches. Its writers and consumers carry on. Raises
        CommitConflict, or TopicInUse if a consumer has not passed the last deleted row.

        The rows stay readable in the table's history until `vacuum` erases them.
        """
        correction = self._start_correction(name)
        return correction.delete(correction.parse(bind(where, params)))

    def overwrite_topic(
        self,
        name: str,
        rows: Any,
        where: str | None = None,
        *,
        params: Params = None,
        key: str | None = None,
        read_at: ReadPoint | None = None,
    ) -> Topic:
        """Replaces all rows, or those that match `where`, in the manner of `delete_rows`. Returns a new handle.

        `rows` is a list of rows or anything that `push_table` takes, and `key` names a column of record keys. The rows
        need every column, and must match `where`. They may have the metadata columns of `Topic.read`.
        If they come from the topic itself, pass a `read_at` from before reading, so that no later write is undone. A
        relation from `sql` brings its own. If `where` matches nothing, the rows are only appended.
        """
        bound_where = bind(where, params)
        correction = self._start_correction(name, read_at, rows)
        condition = EVERY_ROW if bound_where is None else correction.parse(bound_where, for_new_rows=True)
        correction.overwrite(tables_of(correction.topic, rows), condition, key, is_lazy=not is_in_memory(rows))
        return self._open().topic(name)

    def restore_topic(
        self, name: str, time: ReadPosition | ReadPoint | None = None, *, version: int | None = None
    ) -> Topic:
        """Undoes every write after a time or one of `Topic.versions`, in the manner of `delete_rows`.

        `time` is an aware datetime, text such as `-10 minutes`, an earlier `ReadPoint`, or end offsets by partition. A
        version, time or point may be before a replacement, while the replaced topic is kept. Such a restore always
        replaces the topic, as does one with `sequence_by`. Raises DataLoss if the history does not reach back that far.
        Returns a new handle.
        """
        with replacement_as_conflict(name):
            Restore(self._start_correction(name), time, version).run()
        return self._open().topic(name)

    def redact(
        self,
        name: str,
        where: str,
        *,
        params: Params = None,
        columns: Sequence[str] | None = None,
        progress: Progress | None = None,
    ) -> int:
        """Sets the values of the records that match a SQL condition to null. Returns the number that it changed.

        It erases `columns`, which may include `_key` and `_headers`, or else all columns, the record key, the headers
        and any large object. Offsets and timestamps stay, so producers and consumers carry on. It cannot be undone.
        The topic's replaced topics and its channels' dead letters are redacted too, but are not counted. A warning names
        the targets of pipes, queries and exports, which keep their values. After an interruption, call it again.
        Raises InvalidArgument for a keyed or compacted topic, and if the condition cannot be applied to a copy.
        """
        if not (progress is None or callable(progress)):
            raise InvalidArgument(f"progress must be a function, not {short_repr(progress)}")
        backend = self._open(write=True)
        name, bound_where, column_names = check_request(name, bind(where, params), columns)
        steps = backend.redact(name, bound_where, column_names, only_count=False)
        outcome = run_steps(steps, progress)
        if outcome.copies:
            _log.warning("%s", describe_copies(outcome.copies))
        return outcome.records

    # Subscribers and channels

    def create_subscriber(
        self,
        topic: str,
        name: str | None = None,
        *,
        start: ReadPosition = "earliest",
        on_data_loss: str | None = None,
        exist_ok: bool = False,
    ) -> Subscriber:
        """Creates a durable cursor at `start` (see `jjq.start`). A missing name is generated.

        `on_data_loss` is `error` (the default), or `skip` to continue past records that retention removed or repair
        could not save. Damage is always an error until `jjq repair` has run. With `exist_ok`, an existing subscriber of
        this topic is returned at its current position, unless `on_data_loss` conflicts.

        Raises SubscriberExists, TopicNotFound, InvalidName, InvalidArgument, OffsetOutOfRange, or DataLoss for an
        expired start. So does a start within the base of a topic with a `history`: start at `latest`, and then load
        `Topic.table`.
        """
        return self._open(write=True).create_subscriber(
            check_name(topic, "topic"),
            _check_optional(check_name, name, "subscriber"),
            start,
            _check_optional(check_on_data_loss, on_data_loss),
            check_bool(exist_ok, "exist_ok"),
        )

    def subscriber(self, name: str) -> Subscriber:
        """A new handle for a subscriber. Raises SubscriberNotFound, which suggests a similar name."""
        return self._open().subscriber(check_name(name, "subscriber"))

    def subscribers(self, topic: str | None = None) -> list[Subscriber]:
        """All subscribers, or those of one topic, sorted by name."""
        return self._open().subscribers(_check_optional(check_name, topic, "topic"))

    def delete_subscriber(self, name: str) -> None:
        """Deletes a subscriber but no records. Calls that wait on it raise SubscriberNotFound."""
        self._open(write=True).delete_subscriber(check_name(name, "subscriber"))

    def channel(
        self,
        topic: str,
        name: str,
        *,
        create: bool = False,
        start: ReadPosition | None = None,
        max_attempts: int | None = NOT_GIVEN,
        ack_timeout: Duration = None,
        ordered: bool | None = None,
        dead_letter: str | None = None,
        max_in_flight: int = MAX_IN_FLIGHT,
        clock: Callable[[], int] = now_us,
    ) -> Channel:
        """Returns a new consumer of a channel. `create` creates the channel, and its topic, if missing.

        `start` (default: earliest) and `ordered` (one record per key at a time) are fixed at creation. `max_attempts`
        (5; None for no limit), `ack_timeout` (one minute) and the `dead_letter` topic (`<topic>.<channel>.dead`) apply
        to all consumers and are updated when given. `max_in_flight` limits this consumer's unsettled deliveries.
        `clock` returns microseconds and is for tests.

        Raises ChannelNotFound, TopicNotFound, InvalidName, InvalidArgument, OffsetOutOfRange or DataLoss.
        """
        arguments = {
            "start": start,
            "ack_timeout": ack_timeout,
            "ordered": _check_optional(check_bool, ordered, "ordered"),
            "dead_letter": _check_optional(check_name, dead_letter, "topic"),
        }
        settings = {key: value for key, value in arguments.items() if value is not None}
        if max_attempts is not NOT_GIVEN:
            settings["max_attempts"] = _check_optional(check_int, max_attempts, "max_attempts", 1)
        return self._open().channel(
            check_name(topic, "topic"),
            check_name(name, "channel"),
            check_bool(create, "create"),
            settings,
            check_int(max_in_flight, "max_in_flight", 1),
            clock,
        )

    def channels(self, topic: str | None = None) -> list[Channel]:
        """All channels, or those of one topic, sorted by topic and name."""
        return self._open().channels(_check_optional(check_name, topic, "topic"))

    def delete_channel(self, topic: str, name: str) -> None:
        """Deletes a channel. Its consumers get ChannelNotFound when they receive or settle."""
        self._open(write=True).delete_channel(check_name(topic, "topic"), check_name(name, "channel"))

    # Publish and subscribe

    def pubsub(self, **settings: Unpack[PubSubSettings]) -> PubSub:
        """Creates a subscription to topics by name and pattern; see `jjq.PubSub`."""
        return self._open(write=True).pubsub(dict(settings))

    def publish(self, name: Name, data: bytes | str | float) -> int:
        """Pushes a message, creating an ephemeral topic if needed. Returns the number of matching subscriptions.

        A subscription that matches by name and by pattern counts, and receives the message, once for each match.
        """
        return self._open(write=True).publish(check_name(as_text(name), "topic"), as_payload(data))

    async def apublish(self, name: Name, data: bytes | str | float) -> int:
        """The awaitable form of `publish`."""
        shared_calls = self._open(write=True).state.shared_calls
        data = copy_value(data)
        return await shared_calls.acall_unshared(check_name(as_text(name), "topic"), lambda: self.publish(name, data))

    def pubsub_channels(self, pattern: Name = "*") -> list[str]:
        """The subscribed names that match `pattern`."""
        return self.backend.pubsub_channels(check_pattern(as_text(pattern)))

    def pubsub_numsub(self, *names: Name) -> dict[str, int]:
        """The number of live subscriptions to each name."""
        return SubscriberCounts(self.backend.pubsub_numsub(text_list(names)))

    def pubsub_numpat(self) -> int:
        """The number of distinct subscribed patterns."""
        return self.backend.pubsub_numpat()

    # Kafka's groups and transactions

    def groups(self, topic: str | None = None) -> list[GroupInfo]:
        """The Kafka consumer groups, sorted by name. With `topic`, only the part of each that concerns that topic."""
        return self._open().list_groups(_check_optional(check_name, topic, "topic"))

    def group(self, name: str) -> GroupInfo:
        """A Kafka consumer group's members and lag. Raises GroupNotFound."""
        return self._open().group(check_group_name(name))

    def reset_group(
        self, name: str, start: ReadPosition, *, topic: str | None = None, create: bool = False
    ) -> GroupInfo:
        """Moves a Kafka consumer group's offsets to `start`, in `topic` or in all its topics; see `jjq.start`.

        A mapping moves only the partitions that it names. `create` adds a missing group, and needs `topic`. Raises
        GroupNotFound, or GroupBusy while the group has members.
        """
        if check_bool(create, "create") and topic is None:
            raise InvalidArgument("a group cannot be created without a topic")
        return self._open(write=True).reset_group(
            check_group_name(name), start, _check_optional(check_name, topic, "topic"), create
        )

    def delete_group(self, name: str, *, topic: str | None = None) -> None:
        """Deletes a Kafka consumer group, or only its offsets in `topic`.

        Raises GroupNotFound, or GroupBusy while the group has members, or has members that subscribe to `topic`.
        """
        self._open(write=True).delete_group(check_group_name(name), _check_optional(check_name, topic, "topic"))

    def abort_transaction(self, transactional_id: str) -> bool:
        """Discards the records and offsets of an open Kafka transaction, and fences its producer; `stats` lists them.

        Returns False if it has ended, or its producer has already asked to commit it. Raises InvalidArgument for an
        unknown ID.
        """
        return self._open(write=True).abort_transaction(_check_transactional_id(transactional_id))

    # Pipes

    def create_pipe(
        self,
        source: str,
        target: str,
        *,
        format: str = "json",  # noqa: A002 - the field's term
        key: str | Sequence[str] | None = None,
        registry: str | None = None,
        schema: Any = None,
        name: str | None = None,
        start: ReadPosition = "earliest",
        exist_ok: bool = False,
        **settings: Unpack[PipeOptions],
    ) -> PipeInfo:
        """Creates a pipe, which decodes the values of `source` into rows of `target`, exactly once.

        Brokers run pipes; without one, call `run_pipes`. `format` is `json`, or `avro` or `protobuf` with the URL of a
        `registry`. Bare Protobuf needs `proto` instead: the path of a .proto file, whose imports are beside it or in the
        folders of `proto_path`, or the path or bytes of a descriptor set. `message` chooses the type.

        A missing target is created with the first rows. It gets `key`, `sequence_by`, `history` and `partitions` (by
        default the source's), the columns of `schema`, and inferred ones up to `max_columns` (500).

        `epoch_unit` (`s`, `ms`, `us` or `ns`) lets timestamp columns take numbers, and `timezone` is that of times
        without a zone. With `on_error="dead_letter"`, a record that does not fit goes to the topic `dead_letter`
        (`<name>.dead`). With `stop`, the default for a keyed target, it stops the pipe. With `rescue`, a value that
        does not fit an inferred column goes to the column `_rescued`, and its row is kept.

        The format `debezium` mirrors a database table, and takes the key from the records. Events without schemas need
        all columns in `schema`. `placeholder` is the connector's `unavailable.value.placeholder`, and
        `allow_new_columns` continues past a column whose values in earlier rows are unknown. `decimals` (`base64` or
        `string`) says how events without schemas write those.

        `name` defaults to the target's. After a deleted pipe between the same topics, `earliest` is where that ended.

        Raises PipeExists unless `exist_ok` is set and the settings match, and TopicNotFound or InvalidArgument.
        """
        arguments = {"format": format, "key": key, "registry": registry, "schema": schema}
        topics = {"source": check_name(source, "topic"), "target": check_name(target, "topic")}
        pipe_settings = PipeSettings.of(settings_as_text({**settings, **arguments}) | topics)
        name = _check_optional(check_name, name, "pipe")
        return self._pipes(write=True).create(pipe_settings, name, start, check_bool(exist_ok, "exist_ok"))

    def pipes(self) -> list[PipeInfo]:
        """All pipes with their progress, sorted by name."""
        return self._pipes().all()

    def pipe(self, name: str) -> PipeInfo:
        """A pipe's current progress. Raises PipeNotFound."""
        return self._named_pipes([check_name(name, "pipe")])[0]

    def alter_pipe(self, name: str, **settings: Unpack[PipeChanges]) -> PipeInfo:
        """Changes settings of `create_pipe` for the records that follow. The pipe keeps its position and state.

        None restores a default, and `schema` declares further columns. Another key, sequence or column type for an
        existing target raises InvalidArgument; use `rebuild_pipe` for those.
        """
        return self._pipes(write=True).alter(check_name(name, "pipe"), settings_as_text(settings))

    def rebuild_pipe(
        self, name: str, *, accept_loss: bool = False, wait: bool = True, **settings: Unpack[PipeChanges]
    ) -> PipeInfo:
        """Decodes the whole source again with any new `settings`, and then replaces the target and the dead letters.

        The pipe and its table carry on until then. Without `wait`, or if the call is interrupted, whoever runs the pipes
        completes the rebuild. Unless `accept_loss` is set, it raises DataLoss if the source has lost records, and
        InvalidArgument if the new table would lose or undo anything in the present one. It raises TopicInUse if the table
        has consumers or other pipes, InvalidArgument if a record stops the rebuild, and StoreError if that is delayed.
        """
        pipes = self._pipes(write=True)
        wait = check_bool(wait, "wait")
        creation_times = {old_pipe.name: old_pipe.created_at for old_pipe in pipes.all()}
        pipes.rebuild(check_name(name, "pipe"), settings_as_text(settings), check_bool(accept_loss, "accept_loss"))
        pipe = self.pipe(name)
        while pipe.rebuild and wait:
            if pipe.rebuild["state"] == "stopped":
                pipes.cancel_rebuild(name)
                raise InvalidArgument(f"pipe {name!r} was not rebuilt, and keeps its table: {pipe.rebuild['problem']}")
            if pipe.rebuild["state"] == "delayed":
                raise StoreError(
                    f"the rebuild of pipe {name!r} is delayed, and continues when pipes run: {pipe.rebuild['problem']}"
                )
            pipes.run([name], follow=False)
            pipe = self.pipe(name)
        # A finished rebuild replaces the pipe, which changes its creation time.
        was_replaced = pipe.created_at != creation_times.get(name)
        if wait and not was_replaced:
            raise InvalidArgument(f"the rebuild of pipe {name!r} was cancelled")
        return pipe

    def cancel_rebuild(self, name: str) -> None:
        """Discards a pipe's unfinished rebuild, if it has one."""
        self._pipes(write=True).cancel_rebuild(check_name(name, "pipe"))

    def pause_pipe(self, name: str) -> None:
        """Pauses a pipe. It writes nothing after this returns, and keeps holding back its source's retention."""
        self._pipes(write=True).set_paused(check_name(name, "pipe"), paused=True, skip=False)

    def resume_pipe(self, name: str, *, skip: bool = False) -> None:
        """Resumes a paused or stopped pipe.

        With `skip`, the record that stopped it becomes a dead letter, or the records that its source lost are passed over.
        """
        self._pipes(write=True).set_paused(check_name(name, "pipe"), paused=False, skip=check_bool(skip, "skip"))

    def delete_pipe(self, name: str) -> None:
        """Deletes a pipe, but none of its topics. Retention may then remove the records that it has not read."""
        self._pipes(write=True).delete(check_name(name, "pipe"))

    def run_pipes(self, names: Sequence[str] | None = None, *, follow: bool = False) -> list[PipeInfo]:
        """Runs all pipes, or the named ones, until each has decoded the records that its source has now, or cannot.

        Returns their progress; check each `state`. With `follow`, it runs until the store is closed. It is safe beside
        brokers and other callers. Through a broker, it waits while the broker does the work.
        """
        pipe_names = None if names is None else check_list(names, str, "names must be a list of pipe names")
        self._named_pipes(pipe_names)  # raises PipeNotFound before any pipe runs
        self._pipes(write=True).run(pipe_names, check_bool(follow, "follow"))
        if follow:
            return []
        return [pipe for pipe in self.pipes() if pipe_names is None or pipe.name in pipe_names]

    def _named_pipes(self, names: list[str] | None) -> list[PipeInfo]:
        """Returns the progress of the pipes with these names. Raises PipeNotFound."""
        if not names:
            return []
        pipes_by_name = {pipe.name: pipe for pipe in self.pipes()}
        for name in names:
            if name not in pipes_by_name:
                raise pipe_not_found(name, list(pipes_by_name))
        return [pipes_by_name[name] for name in names]

    # Reading

    def sql(self, query: str, params: Any = None, *, on_data_loss: str = "error") -> Any:
        """A DuckDB relation for a query on topics. It runs in this process, and needs the `sql` extra.

        As in Spark's catalog, a keyed topic has its current rows, and `changes.NAME` its records. The relation reads each
        topic up to its end at the time of this call, while the store is open. `params` is a list for the placeholders
        `?`, or a dict for `$name`. `on_data_loss` is that of `Topic.read`. Raises TopicNotFound, and InvalidArgument for
        anything but one valid query.
        """
        binder = QueryBinder(self.topic, self.offsets, self._open().views, check_on_data_loss(on_data_loss))
        return binder.bind(query, params)

    def export_delta(
        self,
        name: str,
        location: str | os.PathLike[str],
        *,
        partition_by: str | None = None,
        metadata: Sequence[str] | None = None,
        overwrite: bool = False,
        grace_hours: int | None = None,
        vacuum_hours: int | None = None,
        on_data_loss: str = "error",
        progress: Progress | None = None,
    ) -> DeltaExport:
        """Brings the Delta table in a folder or bucket up to the topic's current rows. It needs the `delta` extra.

        `partition_by` names a date, integer or text column, or is `day(COLUMN)` for a timestamp. `metadata` adds columns
        such as `_key`. Replaced files are deleted after `grace_hours`, by default 1. The table remembers all three.
        `vacuum_hours` shortens that period for this run only, so 0 erases the deleted rows from the files at once.
        `progress` gets the rows done, an estimate of their total and the step.

        Raises InvalidArgument if the location holds anything but an export. Without `overwrite`, it also does so if that
        export is of another topic, has another partition column, or was changed by another program.
        """
        exporter = self._create_delta_exporter(
            name,
            location=location,
            partition_by=partition_by,
            metadata=metadata,
            overwrite=overwrite,
            grace_hours=grace_hours,
            vacuum_hours=vacuum_hours,
            on_data_loss=on_data_loss,
            progress=progress,
        )
        return exporter.run()

    def follow_delta(
        self,
        name: str,
        location: str | os.PathLike[str],
        *,
        interval_s: float | timedelta = 5.0,
        paced: bool | None = None,
        partition_by: str | None = None,
        metadata: Sequence[str] | None = None,
        overwrite: bool = False,
        grace_hours: int | None = None,
        on_data_loss: str = "error",
        progress: Progress | None = None,
    ) -> Iterator[DeltaExport]:
        """Repeats `export_delta` every `interval_s` seconds for as long as you iterate, and yields each result.

        If `paced`, it delays updates whose replaced files would take too much space. That is the default at five seconds.
        It waits longer after a costly rewrite. After the first run, it outlasts outages and ignores `overwrite`.
        """
        exporter = self._create_delta_exporter(
            name,
            location=location,
            partition_by=partition_by,
            metadata=metadata,
            overwrite=overwrite,
            grace_hours=grace_hours,
            on_data_loss=on_data_loss,
            progress=progress,
        )
        return exporter.follow(
            check_number(to_seconds(interval_s), "interval_s", 0, 86_400), _check_optional(check_bool, paced, "paced")
        )

    def _create_delta_exporter(self, name: str, **arguments: Any) -> Exporter:
        """Creates a topic's exporter. The optional Delta libraries are imported only now."""
        with late_import():
            from jjq.loading.delta import require_deltalake  # noqa: PLC0415

            require_deltalake()
            from jjq.store.delta.export import Exporter  # noqa: PLC0415

        return Exporter(lambda: self.topic(name), self.backend.jobs(), **arguments)

    def read_slices(
        self,
        slices: Sequence[Slice],
        columns: Sequence[str] | None = None,
        metadata: Sequence[str] = (),
        *,
        schema: pa.Schema | None = None,
        target_bytes: int = BATCH_BYTES,
    ) -> Iterator[pa.RecordBatch]:
        """Reads slices of one topic, in order, as verified batches of about `target_bytes`.

        The batches have `columns` followed by `metadata`. `schema` pins the columns as they were at planning time.
        """
        self.check_open()
        slices = check_list(slices, Slice, "expected a list of slices from Topic.plan")
        if not slices:
            return iter(())
        if any(log_slice.topic_id != slices[0].topic_id for log_slice in slices):
            raise InvalidArgument("the slices belong to several topics; read each topic separately")
        if schema is None:  # a given schema selects the columns itself, and `columns` is then ignored
            schema = self.backend.topic_by_id(slices[0].topic_id, slices[0].topic).select(columns)
        elif not isinstance(schema, pa.Schema):
            raise InvalidArgument(f"schema must be a pyarrow.Schema, not {type(schema).__name__}")
        return self.backend.read_slices(slices, schema, Topic.check_metadata(metadata), target_bytes)

    def reader(self, topic_id: str, name: str) -> TopicReader:
        """Plans reads of a topic listed by `offsets`, without loading its definition."""
        return self.backend.reader(topic_id, name)

    def see_files(self, directory: str | os.PathLike[str]) -> None:
        """Lets `read_slices` on a remote store read sealed files from the store's directory, where it is visible.

        Raises InvalidArgument if the directory holds another store.
        """
        self.backend.see_files(Path(directory))

    def await_records(self, ends: Sequence[tuple[str, int, int]], seconds: float | timedelta) -> bool:
        """Waits until any `(topic ID, partition, end)` is out of date. Returns False on timeout; raises TopicDeleted."""
        return self._open().await_records(ends, to_seconds(seconds))

    def follow(
        self,
        topic: Topic | str,
        places: Mapping[int, tuple[int, int]],
        columns: Sequence[str] | None = None,
        *,
        new_partitions: bool = True,
    ) -> Iterator[list[Record]]:
        """Yields lists of records forever, starting at an `(offset, lineage)` in each partition. Saves no position."""
        if not isinstance(topic, Topic):
            topic = self.topic(topic)
        columns = unwrap_column(columns, "columns must be a list of names")
        positions = {partition: LogPosition(offset, lineage) for partition, (offset, lineage) in places.items()}
        topic._check_start({partition: position.offset for partition, position in positions.items()})
        return tail_across_corrections(
            self._open(), topic._fixed_handle(), positions, columns, check_bool(new_partitions, "new_partitions")
        )

    # Writing, and large objects

    def stage(
        self, *, default_partition: int = 0, owner: tuple[str, int] | None = None, inline_bytes: int = 0
    ) -> Stage:
        """Starts writing files for a later `commit`; see `jjq.Stage`.

        Rows without a key go to `default_partition` modulo the partition count. `owner` is the `(writer_id, batch_id)`
        of the files, which lets maintenance remove leftovers. In a shared store, a stage of at most `inline_bytes`
        uploads nothing: `finish` returns the rows themselves, and the commit writes them to the database.
        """
        return self.backend.stage(default_partition, owner, check_int(inline_bytes, "inline_bytes"))

    def commit(
        self,
        staged: Sequence[StagedFile],
        writer_id: str | None = None,
        batch_id: int | None = None,
        query_id: str | None = None,
        *,
        run_id: str | None = None,
        rows_may_differ: bool = False,
        read_at: Sequence[ReadPoint] = (),
        change: tuple[str, int | None] | Change | None = None,
        details: tuple[str, int | None, int | None, int | None, *tuple[str | None, ...]] | None = None,
    ) -> Commit:
        """Makes staged files visible in the given order, in one transaction across all topics and partitions.

        With `writer_id` and `batch_id`, a repeated batch is discarded and returns its original positions with
        `duplicate` set. A repeat with different topics or row counts is rejected unless `rows_may_differ`. With
        `run_id`, only a later run may repeat a batch with different files.

        `read_at` has a point for each keyed topic that the rows were computed from. The files are discarded with
        CommitConflict if one of their keys has changed since, or with StaleChange if one would lose by `sequence_by`.
        `change` labels the new version with an operation and the number of removed rows, as in `("delete", 3)`.
        `details` adds a statement's command, its inserted, updated and deleted rows, its ID and, optionally, its
        `userMetadata`, for Spark's `history`.

        Raises WriterConflict or StagedFileMissing without changing anything.
        """
        backend = self._open(write=True)
        request = check_commit(
            staged,
            writer_id=writer_id,
            batch_id=batch_id,
            query_id=query_id,
            run_id=run_id,
            rows_may_differ=rows_may_differ,
            read_at=read_at,
            change=change,
            details=details,
        )
        commit = backend.commit(request)
        if change is None:  # the files of a correction may hold deletes
            warn_of_large_partitions(request.staged, self.topic_by_id)
        return commit

    def discard(self, staged: Sequence[StagedFile]) -> None:
        """Removes staged files, except those that have been committed."""
        self.backend.discard(check_staged(staged))

    def writers(self) -> list[WriterInfo]:
        """The exactly-once writers, sorted by ID."""
        return self._open().writers()

    def reset_writer(self, writer_id: str) -> bool:
        """Forgets a writer's batches so that their IDs can be reused. Returns False for an unknown writer."""
        return self._open(write=True).reset_writer(check_name(writer_id, "writer"))

    def retire_job(self, job_id: str) -> bool:
        """Leaves a Spark query or Delta export out of `stats()["jobs"]` and the metrics, until it commits again.

        Its writer and offsets stay. Returns False for an unknown ID.
        """
        return self._open(write=True).jobs().retire(check_name(job_id, "job"))

    def open_object(self, record: Record | str | bytes) -> IO[bytes]:
        """Verifies the object that a record refers to and opens it as a binary file; see `Topic.push_file`."""
        return self._open().open_object(digest_of(record))

    def list_objects(self) -> list[ObjectInfo]:
        """The stored objects, sorted by hash."""
        return self._open().list_objects()

    def producer(self, **settings: Unpack[ProducerSettings]) -> Producer:
        """Creates a batching producer; see `jjq.Producer` for the settings."""
        self.check_open(write=True)
        return Producer(self, **settings)

    # Administration

    def brokers(self) -> list[BrokerInfo]:
        """The live brokers of a shared store, sorted by address. A directory store has none."""
        return self._open().brokers()

    def maintain(self, progress: Progress | None = None, *, grace_us: int | None = None) -> MaintenanceReport:
        """Rolls, compacts, expires, archives, evicts and removes the files that are due."""
        return self._open().maintain(progress, grace_us)

    def stats(self, topic: str | None = None) -> dict[str, Any]:
        """Statistics for the store or one topic; `docs/reference/storage.md` explains them.

        Topics and consumers with damaged files are listed under `damaged` instead.
        """
        return self._open().stats(_check_optional(check_name, topic, "topic"))

    def set_cold_store(self, url: str | os.PathLike[str], *, adopt: bool = False) -> None:
        """Checks access to an s3, gs, abfs, hdfs or file URL, and lets maintenance archive sealed segments there.

        Credentials come from the environment, never from the URL. `adopt` makes a moved or restored store the owner
        of its objects. Raises InvalidArgument or ObjectStoreUnavailable. Not available through a broker.
        """
        self._open().set_cold_store(url, check_bool(adopt, "adopt"))

    def set_cold_grace(self, period: Duration) -> None:
        """Sets how long obsolete objects stay in the bucket of a shared or cold store. The default is a day.

        Choose more than the age of the oldest backup that you may restore. Not available through a broker.
        """
        self.context.check_open(write=True)
        self.context.cold.set_grace(period)

    def cold_status(self) -> dict[str, Any]:
        """The `cold` part of `stats`, with the bytes of each topic. An embedded store also checks the bucket now."""
        stats = self.stats()
        names = ("name", "local_bytes", "cold_bytes", "backlog_bytes", "backlog_files")
        cold = stats["cold"]
        topics = [{name: topic.get(name) for name in names} for topic in stats["topics"]]
        warning = self.backend.check_cold_store() or cold.get("warning")
        return {**cold, "warning": warning, "topics": topics}

    def see_cold_store(self) -> None:
        """Lets `read_slices` on a remote store read archived segments from the bucket, if this process has access."""
        self.backend.see_cold_store()

    def begin_maintenance(self) -> None:
        """Runs maintenance in the background until the store closes."""
        self.backend.begin_maintenance()

    def verify(self, progress: Progress | None = None, *, sample: float | None = None) -> VerifyReport:
        """Checks every file against the catalog and reports the problems."""
        return self._open().verify(progress, sample)

    # Embedded stores only

    @property
    def engine(self) -> Engine:
        """The backend, with the additional operations that a broker needs."""
        if not hasattr(self.backend, "context"):  # `isinstance` would import the engine
            raise AttributeError(f"the store at {self.location} is remote, so it has no local engine or files")
        return cast("Engine", self.backend)

    @property
    def context(self) -> Context:
        return self.engine.context

    @property
    def hot(self) -> HotStore:
        return self.context.hot

    @property
    def boot_id(self) -> str:
        return self.context.boot_id


def _check_optional(check: Callable[..., Any], value: object, *args: object) -> Any:
    """Returns `check(value, *args)`, or None if the value was omitted."""
    return None if value is None else check(value, *args)


def _check_transactional_id(name: object) -> str:
    """Returns the ID. Raises InvalidArgument unless it is text without NUL characters or surrogates."""
    if not isinstance(name, str) or re.search("[\0\ud800-\udfff]", name):
        raise InvalidArgument(f"{short_repr(name)} is not a transactional ID")
    return name
