"""The Flight action registry, request context, and actions on topics and the store."""

import dataclasses
import functools
import inspect
import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jjq
from jjq import wire
from jjq.api.topic import Topic
from jjq.base.checks import check_bool, check_int, short_repr
from jjq.base.names import check_name
from jjq.errors import DamagedSegment, InvalidArgument, JjqError, StoreError, StoreFormat, TopicDeleted, TopicNotFound
from jjq.model import StagedFile, TopicRow, check_name_is_current, is_hidden
from jjq.server.auth.guard import PERMISSION_FOR, Caller, Guard
from jjq.server.counters import ConcurrencyLimit, RequestCounters
from jjq.server.flight.sessions import SILENCE_S, FlightSession, FlightSessions, trim_oldest
from jjq.server.operations.internals import cluster_of, internals, is_short_of_space, store_time_us
from jjq.server.operations.jobs import visible_jobs, visible_readers
from jjq.server.operations.pipes import visible_pipes
from jjq.server.operations.reports import hide_location
from jjq.server.operations.rights import check_former_name
from jjq.server.operations.topics import RecentHandles
from jjq.server.settings import ServerSettings
from jjq.server.shared_core import SharedCore
from jjq.store import Store

_MAX_STAGED_FILES = 100_000
MAX_RANGES = 100_000  # per request or ticket
type Action = Callable[..., Any]
ACTIONS: dict[str, Action] = {}

log = logging.getLogger("jjq.server")


def action(function: Action) -> Action:
    """Register an action. The function's name and parameter names are part of the wire protocol."""
    ACTIONS[function.__name__] = function
    return function


class FlightState:
    """State shared by all Flight requests."""

    def __init__(self, store: Store, settings: ServerSettings, guard: Guard, requests: RequestCounters) -> None:
        self.store = store
        self.settings = settings
        self.guard = guard
        self.requests = requests
        self.sessions = FlightSessions(settings.max_connections)
        self.cluster = cluster_of(store)
        self.stopping = False
        self.shared_core = SharedCore()
        self._uploads = ConcurrencyLimit(settings.max_connections, "max_connections", retry_after=5.0)
        self._topics = RecentHandles()
        self.staged_files: dict[str, StagedFile] = {}
        self._mutex = threading.Lock()

    def announcement(self) -> dict[str, Any]:
        """This broker's ID and, on a shared store, the brokers to which a client can fail over."""
        cluster = {} if self.cluster is None else {"cluster": self.cluster.urls()}
        return {"broker": self.sessions.broker, **cluster}

    def upload_slot(self) -> ConcurrencyLimit:
        """Return a context to hold during an upload, which occupies a thread even when idle."""
        return self._uploads

    def topic_by_id(self, topic_id: object, name: object = None) -> Topic:
        """Return a cached topic handle, or raise TopicDeleted. A handle whose name is not `name` is reopened."""
        if not isinstance(topic_id, str):
            raise InvalidArgument(f"topic_id must be a string, not {short_repr(topic_id)}")
        topic = self._topics.get(topic_id)
        if topic is None or name not in (None, topic.name):
            topic = self.store.topic_by_id(topic_id)
            self._topics.add(topic_id, topic)
        return topic

    def remember_staged(self, files: Sequence[StagedFile]) -> None:
        """Record files staged here, so that a commit need not verify them."""
        with self._mutex:
            self.staged_files |= {file.uuid: file for file in files}
            trim_oldest(self.staged_files, _MAX_STAGED_FILES)

    def forget_staged(self, topic_id: str) -> None:
        with self._mutex:
            self.staged_files = {uuid: file for uuid, file in self.staged_files.items() if file.topic_id != topic_id}

    def forget_if_renamed(self, topic_id: str, name: str) -> None:
        """Drop a cached handle that has another name, before a client starts to use the topic by its ID."""
        if (topic := self._topics.get(topic_id)) is not None and topic.name != name:
            self.forget_topic(topic_id)

    def forget_topic(self, topic_id: str) -> None:
        """Drop the cached handle of an altered or deleted topic."""
        self._topics.forget(topic_id)


@dataclasses.dataclass(slots=True)
class FlightCall:
    """The context of one request."""

    state: FlightState
    caller: Caller
    session: FlightSession | None = None
    is_resent: bool = False
    _refreshed_topic_ids: set[str] = dataclasses.field(default_factory=set)

    @property
    def store(self) -> Store:
        return self.state.store

    def can(self, operation: str, topic: str | None) -> bool:
        return self.caller.can(PERMISSION_FOR[operation], topic)

    def topic(self, operation: str, topic_id: object, *, refresh: bool = False, pinned: object = False) -> Topic:
        """Return a topic by ID after authorizing the operation.

        Permissions go by topic name, and a cached handle may have an outdated name. The handle is therefore refreshed
        once per request, unless the caller has the permission for all topics or the operation is a write, which checks
        the name itself. With `pinned`, the handle can read a replaced topic.
        """
        topic = self._topic_by_id(topic_id)
        if refresh or not (
            PERMISSION_FOR[operation] == "write" or topic.id in self._refreshed_topic_ids or self.can(operation, None)
        ):
            self._refreshed_topic_ids.add(topic.id)
            try:
                topic.refresh()
            except TopicDeleted:
                self.state.forget_topic(topic.id)
                topic = self._topic_by_id(topic_id)
        self.caller.authorize(operation, topic.name, named=False)
        check_former_name(self.caller, operation, topic.row)
        return topic.pinned() if check_bool(pinned, "pinned") else topic

    def refreshed_topic(self, operation: str, topic_id: object) -> Topic:
        """Return a topic by ID, with its current definition and name, after authorizing the operation."""
        return self.topic(operation, topic_id, refresh=True)

    def authorize_push(self, topic_id: object, records: int, byte_count: int, name: object = None) -> Topic:
        """Authorize and charge one push. Permissions and limits can change during a stream."""
        topic = self._topic_by_id(topic_id, name)
        self.caller.admit_push(topic.name, records, byte_count, named=False)
        if name is not None:
            check_name_is_current(topic.id, topic.name, str(name))
        return topic

    def _topic_by_id(self, topic_id: object, name: object = None) -> Topic:
        try:
            return self.state.topic_by_id(topic_id, name)
        except JjqError as error:
            raise self.caller.redact(error) from None

    def topic_by_name(self, operation: str, name: Any) -> Topic:
        """Return a topic by name. Authorization comes first, so that its existence is not revealed."""
        if isinstance(name, str):
            self.caller.authorize(operation, name)
        try:
            return self.store.topic(name)
        except TopicNotFound as error:
            raise self.caller.redact(error) from None

    def require_session(self) -> FlightSession:
        if self.session is None:
            raise InvalidArgument("this action needs a session: a random string chosen by the client")
        return self.session


def run_action(name: str, call: FlightCall, args: Mapping[str, Any]) -> Any:
    """Run an action. Raises InvalidArgument for an unknown action or wrong arguments."""
    function = ACTIONS.get(name)
    if function is None:
        raise InvalidArgument(f"unknown action {short_repr(name)}; see ListActions")
    try:
        _check_names(function, tuple(args))
    except TypeError as error:
        raise InvalidArgument(
            f"{name}: {error}; it takes {', '.join(argument_names(function)) or 'nothing'}"
        ) from error
    try:
        return function(call, **args)
    except JjqError as error:
        raise call.caller.redact(error) from error.__cause__


@functools.lru_cache(maxsize=1024)
def _check_names(function: Action, names: tuple[str, ...]) -> None:
    inspect.signature(function).bind(None, **dict.fromkeys(names))


def argument_names(function: Action) -> list[str]:
    return list(inspect.signature(function).parameters)[1:]


def check_list(argument: object, name: str) -> list[Any]:
    if isinstance(argument, list):
        return argument
    raise InvalidArgument(f"{name} must be a list, not {short_repr(argument)}")


def check_strings(argument: object, name: str) -> list[str]:
    if all(isinstance(element, str) for element in check_list(argument, name)):
        return check_list(argument, name)
    raise InvalidArgument(f"{name} must be a list of strings, not {short_repr(argument)}")


def check_object(argument: object, name: str) -> dict[str, Any]:
    if argument is None:
        return {}
    if isinstance(argument, dict) and all(isinstance(key, str) for key in argument):
        return argument
    raise InvalidArgument(f"{name} must be an object with string keys, not {short_repr(argument)}")


def pack_topic(row: TopicRow) -> dict[str, Any]:
    return {
        "id": row.id,
        "name": row.name,
        "partitions": row.partitions,
        "config": row.stored.entries,
        "schema_version": row.schema_version,
        "created_at": row.created_at,
        "schema": wire.pack_schema(row.schema),
    }


@action
def hello(call: FlightCall) -> dict[str, Any]:
    """Return the protocol's number, the release, and the store's identity, time and limits."""
    return {
        "protocol": wire.PROTOCOL,
        "version": jjq.__version__,
        "store": call.store.id,
        "read_only": call.store.read_only,
        "create_topics": call.store.create_topics,
        "default_partitions": call.state.settings.default_partitions,
        "now_us": store_time_us(call.store),
        "silence_s": SILENCE_S,
        "max_record_bytes": call.state.settings.max_record_bytes,
        "max_request_bytes": call.state.settings.max_request_bytes,
        **call.state.announcement(),
    }


@action
def ping(call: FlightCall) -> dict[str, Any]:
    """Keep a session alive."""
    return {"stopping": call.state.stopping, **call.state.announcement()}


@action
def close_handle(call: FlightCall, handle: int) -> None:
    call.require_session().close_handle(handle)


@action
def close_session(call: FlightCall) -> None:
    """Close all of a client's handles."""
    call.state.sessions.end(call.require_session().id)


@action
def topic(call: FlightCall, name: Any) -> dict[str, Any]:
    handle = call.topic_by_name("topic.describe", name)
    call.state.forget_if_renamed(handle.id, name)
    return pack_topic(handle.row)


@action
def topic_by_id(call: FlightCall, topic_id: Any) -> dict[str, Any]:
    return pack_topic(call.refreshed_topic("topic.describe", topic_id).row)


@action
def topics(call: FlightCall) -> list[dict[str, Any]]:
    all_topics = call.store.topics()
    for topic in all_topics:
        call.state.forget_if_renamed(topic.id, topic.name)
    return [pack_topic(topic.row) for topic in all_topics if call.can("topic.list", topic.name)]


@action
def create_topic(
    call: FlightCall,
    name: Any,
    partitions: Any = None,
    schema: bytes | None = None,
    exist_ok: bool = False,
    settings: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Create a topic. With auto_create, write permission is enough for default settings."""
    options = check_object(settings, "settings")
    default_counts = (None, 1, call.state.settings.default_partitions)
    has_defaults = partitions in default_counts and schema is None and options.keys() <= {"ephemeral"}
    is_auto_create = has_defaults and call.store.create_topics
    call.caller.authorize("push" if is_auto_create else "topic.create", name)
    topic = call.store.create_topic(
        name, partitions=partitions, schema=wire.unpack_schema(schema), exist_ok=exist_ok, **options
    )
    return pack_topic(topic.row)


@action
def alter_topic(
    call: FlightCall,
    name: Any,
    partitions: Any = None,
    add_columns: bytes | None = None,
    settings: Mapping[str, Any] | None = None,
    change_columns: bytes | None = None,
) -> dict[str, Any]:
    old_topic = call.topic_by_name("topic.alter", name)
    settings = check_object(settings, "settings")
    if settings.get("key") is not None and not old_topic.key:  # the copy could outlast any request
        raise InvalidArgument(
            "this action cannot add a key, which copies the topic; use `jjq topic alter` or `alter_topic` in Python"
        )
    topic = call.store.alter_topic(
        name,
        partitions=partitions,
        add_columns=wire.unpack_schema(add_columns),
        change_columns=wire.unpack_schema(change_columns),
        **settings,
    )
    call.state.forget_topic(topic.id)
    return pack_topic(topic.row)


@action
def delete_topic(call: FlightCall, name: Any) -> None:
    try:
        topic_id = call.topic_by_name("topic.delete", name).id
    except TopicNotFound:
        if not is_hidden(name):  # a job may delete a draft that was discarded meanwhile
            raise
        topic_id = ""
    call.store.delete_topic(name)
    call.state.forget_topic(topic_id)


@action
def empty_topic(call: FlightCall, topic_id: Any) -> None:
    call.topic("topic.empty", topic_id).empty()


@action
def trim_topic(call: FlightCall, topic_id: Any, offsets: Any) -> list[tuple[int, int]]:
    """Remove the records before each (partition, offset). Return the first offset of every partition."""
    topic = call.topic("topic.trim", topic_id)
    trim_offsets = {}
    for pair in check_list(offsets, "offsets"):
        if not isinstance(pair, list) or len(pair) != 2:
            raise InvalidArgument("each of the offsets must be a partition and an offset")
        trim_offsets[topic.check_partition(pair[0])] = check_int(pair[1], "an offset")
    return list(topic.trim(trim_offsets).items())


@action
def must_trim_first(call: FlightCall, topic_id: Any) -> bool:
    """Return whether the disk is so full that a trim must remove the oldest records before any backdated rows."""
    call.topic("topic.trim", topic_id)
    return is_short_of_space(call.store)


@action
def pause_topic(call: FlightCall, topic_id: Any, paused: bool) -> None:
    paused = check_bool(paused, "paused")
    call.store.pause_topic(call.topic("topic.pause" if paused else "topic.unpause", topic_id), paused)


@action
def topic_is_paused(call: FlightCall, topic_id: Any) -> bool:
    return call.topic("topic.describe", topic_id).paused


@action
def offsets(call: FlightCall, topic_id: Any, pinned: bool = False) -> list[Any]:
    partitions = call.topic("topic.describe", topic_id, pinned=pinned).offsets()
    return [[bounds.partition, bounds.start, bounds.end, bounds.lineage] for bounds in partitions]


@action
def all_offsets(call: FlightCall, names: Sequence[str] | None = None) -> list[Any]:
    """Return the offsets of the named topics, or of all topics."""
    if names is not None:
        check_strings(names, "names")
    offsets_by_topic = call.store.offsets(names, matching=lambda name: call.can("topic.list", name))
    for name, topic in offsets_by_topic.items():
        call.state.forget_if_renamed(topic.id, name)
    return [
        [topic.id, name, [[p.partition, p.start, p.end, p.lineage] for p in topic.partitions]]
        for name, topic in offsets_by_topic.items()
    ]


@action
def resolve(
    call: FlightCall,
    topic_id: Any,
    position: Any,
    end: bool = False,
    partitions: Sequence[int] | None = None,
    closed: bool = False,
    pinned: bool = False,
) -> list[Any]:
    """Resolve a start or end to offsets by partition. With `closed`, only closed segments count."""
    topic = call.topic("topic.describe", topic_id, pinned=pinned)
    if partitions is not None:
        partitions = topic.check_partitions(check_list(partitions, "partitions"))
    return list(topic.resolve(position, end=end, partitions=partitions, closed=closed).items())


@action
def segments(call: FlightCall, topic_id: Any, partition: Any = None, pinned: bool = False) -> list[dict[str, Any]]:
    """List segments, with paths relative to the store."""
    all_segments = call.topic("read", topic_id, pinned=pinned).segments(partition)
    return [hide_location(call.store, segment.to_dict()) for segment in all_segments]


@action
def describe(call: FlightCall, topic_id: Any, pinned: bool = False) -> dict[str, Any]:
    description = call.topic("topic.describe", topic_id, pinned=pinned).describe()
    return {**description, "schema": wire.wrap_value(description["schema"])}


@action
def stats(call: FlightCall, topic: Any = None, with_space: Any = True) -> dict[str, Any]:
    call.caller.authorize("stats", topic)
    name = None if topic is None else check_name(topic, "topic")
    snapshot = internals(call.store).stats(name, with_space=check_bool(with_space, "with_space"))
    del snapshot["store"]["path"]
    snapshot["damaged"] = [hide_location(call.store, damage) for damage in snapshot["damaged"]]
    snapshot["cold"] = hide_location(call.store, snapshot["cold"])
    snapshot["jobs"] = visible_jobs(call.caller, snapshot["jobs"])
    snapshot["readers"] = visible_readers(call.store, call.caller, snapshot["readers"])
    snapshot["pipes"] = visible_pipes(call.store, call.caller, snapshot["pipes"])
    if not call.can("stats", None):  # store-wide sections must not reveal other topics
        del snapshot["cold"]
        snapshot["hot"]["segments"] = [
            segment for segment in snapshot["hot"]["segments"] if call.can("read", segment["topic"])
        ]
        for subscription in snapshot["subscriptions"]:
            subscription["names"] = [name for name in subscription["names"] if call.can("topic.list", name)]
        # The lists in a maintenance report can name topics, so only its counters remain.
        work_done = (snapshot["maintenance"] or {}).get("did", {})
        for name in [name for name, value in work_done.items() if isinstance(value, list)]:
            del work_done[name]
    return snapshot


@action
def maintain(call: FlightCall, grace_us: Any = None, optimized_id: Any = None) -> dict[str, Any]:
    """Run maintenance and return its report."""
    call.caller.authorize("maintain", None)
    return hide_location(call.store, internals(call.store).maintain(None, grace_us, optimized_id).to_dict())


@action
def verify(call: FlightCall, sample: Any = None) -> dict[str, Any]:
    """Verify the store, or a sample of it, and return the report."""
    call.caller.authorize("verify", None)
    return hide_location(call.store, call.store.verify(sample=sample).to_dict())


def report_error(error: JjqError, state: FlightState) -> dict[str, Any]:
    """Encode an error for the client, and log storage failures for the operator."""
    if isinstance(error, (StoreError, DamagedSegment, StoreFormat)):
        log.warning("Flight request failed: %s", error)
    return wire.pack_error(error, state.store.location)
