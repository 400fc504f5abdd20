"""The shared state of a Kafka server, and the state of each of its clients."""

import logging
import threading
import time
import uuid
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from jjq.api.topic import Topic
from jjq.base.urls import is_loopback
from jjq.errors import Forbidden, JjqError, Unauthorized
from jjq.format.sequences import ProducerSequence
from jjq.model import TopicRow
from jjq.server.auth.guard import ANY, Caller, Guard
from jjq.server.counters import RequestCounters
from jjq.server.kafka.codes import Code, KafkaError, code_of
from jjq.server.kafka.refusals import RefusalLog
from jjq.server.kafka.small_batches import SmallBatchMonitor
from jjq.server.kafka.wakeups import Wakeups
from jjq.server.kafka.writer import SharedWriter
from jjq.server.memory import RequestMemory, Reservation
from jjq.server.operations.internals import (
    Lock,
    cluster_of,
    internals,
    lock_address,
    owner_of,
    transactions_of,
)
from jjq.server.operations.redaction import without_paths
from jjq.server.operations.shared_polls import SharedPolls
from jjq.server.operations.topics import TopicHandles
from jjq.server.settings import ServerSettings
from jjq.store import Store
from jjq.wire import shorten_message

log = logging.getLogger("jjq.server.kafka")

MAX_CONVERSIONS = 4
_NODES_FRESH_S = 1.0
_LOGGED_CODES = (Code.KAFKA_STORAGE_ERROR, Code.CORRUPT_MESSAGE)


class Address(NamedTuple):
    host: str
    port: int

    @classmethod
    def of_url(cls, url: str) -> Address:
        host, _, port = url.partition("://")[2].rpartition(":")
        return cls(host.strip("[]"), int(port))


class Node(NamedTuple):
    """A broker. Its ID comes from its first listener's address, so that it is the same everywhere and after a restart."""

    id: int
    host: str
    port: int

    @classmethod
    def from_address(cls, host: str, port: int) -> Node:
        return cls(zlib.crc32(f"{host}:{port}".encode()) >> 2, host, port)


class Nodes(NamedTuple):
    own_node: Node
    by_id: dict[str, Node]
    second_addresses: dict[int, Address]  # by node ID, for the brokers that have a second listener
    is_replaced: bool = False  # another broker advertises the same address, and serves its groups

    @property
    def controller(self) -> Node:
        """Any broker takes administrative requests, but clients look for this one in the list."""
        return self.by_id.get(str(self.own_node.id)) or next(iter(self.by_id.values()))

    def owner(self, name: str) -> Node:
        """The leader of a partition or the coordinator of a group."""
        return self.controller if len(self.by_id) == 1 else self.by_id[owner_of(name, self.by_id) or ""]

    def coordinator(self, group: str) -> Node:
        return self.owner(f"group {group}")

    def coordinates(self, group: str) -> bool:
        return not self.is_replaced and self.coordinator(group) == self.own_node


class ServerState:
    """The state that all connections share. Thread-safe. Its methods may block."""

    def __init__(
        self, store: Store, settings: ServerSettings, guard: Guard, node: Node, requests: RequestCounters
    ) -> None:
        self.store = store
        self.settings = settings
        self.guard = guard
        self.is_local = cluster_of(store) is None
        # Fetch responses have a budget of their own, so that slow consumers cannot delay producers.
        self.response_memory = RequestMemory(settings.request_memory_bytes)
        # A record is copied several times before its size is known and charged, so only a few fetches do that at once.
        self.conversion_slots = threading.Semaphore(MAX_CONVERSIONS)
        self.refusals = RefusalLog(requests)
        self._nodes = Nodes(node, {str(node.id): node}, {})
        self._nodes_read_at = float("-inf")
        self._mutex = threading.Lock()
        self._address_lock: Lock | None = None
        self._topics = TopicHandles(store.topic_on_first_use)
        self.forget_topic = self._topics.forget
        self.recent_topic = self._topics.get_and_track
        self.wakeups = Wakeups()
        self.writer = SharedWriter(store, self.wakeups)
        self.small_batches = SmallBatchMonitor(store)
        self.polls = SharedPolls(store)
        self.transactions = transactions_of(store)

    def nodes(self) -> Nodes:
        """Return the brokers that serve Kafka's protocol, from a list that is cached for a second.

        Any broker can serve any partition, so the brokers' lists need not agree.
        """
        if time.monotonic() - self._nodes_read_at > _NODES_FRESH_S:
            own_node = self._nodes.own_node
            cluster = cluster_of(self.store)
            broker_ids = {}
            second_addresses = {}
            own_id = None if cluster is None else cluster.own_id
            for url, broker in ({} if cluster is None else cluster.brokers_serving("kafka")).items():
                node = Node.from_address(*Address.of_url(url))
                broker_ids[node] = broker.id
                if "second_kafka" in broker.urls:
                    second_addresses[node.id] = Address.of_url(broker.urls["second_kafka"])
            # This broker counts as replaced if its advertised address belongs to another broker.
            is_replaced = own_id is not None and broker_ids.get(own_node, own_id) != own_id
            if cluster is None:
                is_replaced = not self._try_lock_address()
            # Omit brokers on loopback addresses unless there are no others, because clients on other machines could not
            # reach their partitions and groups.
            nodes = {node for node in (own_node, *broker_ids) if not is_loopback(node.host)} or {own_node, *broker_ids}
            self._nodes = Nodes(own_node, {str(node.id): node for node in sorted(nodes)}, second_addresses, is_replaced)
            self._nodes_read_at = time.monotonic()
        return self._nodes

    def _try_lock_address(self) -> bool:
        """Return whether this broker may coordinate groups at its advertised address.

        A directory has no list of brokers, so those that may advertise the same address take a lock for it.
        """
        if self.store.read_only or not (self.settings.advertise_host or self.settings.advertise_kafka_port):
            return True
        with self._mutex:
            self._address_lock = self._address_lock or lock_address(self.store, self._nodes.own_node.id)
            return self._address_lock is not None

    def close(self) -> None:
        self.writer.close()
        if self._address_lock is not None:
            self._address_lock.close()

    def topics(self, names: Iterable[str]) -> dict[str, Topic]:
        """Recent handles for those of the topics that exist."""
        return self._topics.get_all(names, internals(self.store).topics_named)

    def forget_if_replaced(self, name: str, topic_id: str, created_at: int) -> None:
        """Drop the handle of an earlier topic with this name, which can still be read if it was replaced."""
        if (topic := self._topics.get(name)) is not None and (topic.id, topic.created_at) != (topic_id, created_at):
            self._topics.forget(name)

    def topic(self, name: str, topic_id: str | None = None) -> Topic:
        """A recent handle for a topic, or for the one with this ID."""
        topic = self._topics.get(name)
        if topic is not None and topic_id in (None, topic.id):
            return topic
        return self._topics.add(self.store.topic(name) if topic_id is None else self.store.topic_by_id(topic_id))


class FetchPosition(NamedTuple):
    """The end of the records that a connection last fetched from a partition."""

    topic_id: str
    lineage: int
    offset: int
    record_bytes: int  # their average size, or 0
    fetch_number: int  # the number of that fetch, or 0
    row: TopicRow  # of that topic or one that it continues


class FailedBatches(NamedTuple):
    """The refused batches of a producer's latest attempt in a partition.

    A producer retries from its oldest pending batch, so any before `first` were stored elsewhere or given up.
    """

    first: ProducerSequence
    last: ProducerSequence


@dataclass(eq=False, slots=True)
class Client:
    """The state of one connection's client. Used by one request at a time."""

    state: ServerState
    host: str
    responses: Reservation  # the memory of those that are being built or sent
    second_address: Address | None = None  # this broker's, if the client came through the second listener
    is_authenticated: bool = False
    _caller: Caller | None = None
    fetch_positions: dict[tuple[str, int], FetchPosition] = field(default_factory=dict)
    # Each key is a topic, a partition and a producer.
    failed_batches: dict[tuple[str, int, int], FailedBatches] = field(default_factory=dict)
    id: str = field(default_factory=lambda: uuid.uuid4().hex)
    seen_transactions: dict[str, tuple[int, int, int]] = field(default_factory=dict)  # the last open one of each ID
    request_started_at: float = 0.0  # when the running request was first executed, on the monotonic clock
    fetch_count: int = 0
    needs_idle_epochs: bool = False
    fenced_epochs: dict[tuple[str, int], int] = field(default_factory=dict)  # see `idle_epochs.require_validation`
    is_live: bool = False  # the last fetch reached the ends of its partitions
    # The IDs and creation times of the topics whose `new_topic_delay_s` has passed.
    settled_topics: set[tuple[str, int]] = field(default_factory=set)
    # The topic, partition and offset of a record that waits for memory.
    withheld_position: tuple[str, int, int] | None = None
    # The start of the current hour of each group's audited commits, and their number.
    audited_commits: dict[str, tuple[float, int]] = field(default_factory=dict)

    @property
    def caller(self) -> Caller:
        """The client's identity. Raises Unauthorized."""
        if self._caller is None:
            self._caller = self.state.guard.caller(None)
        return self._caller

    def authenticate(self, secret: str) -> None:
        self._caller = self.state.guard.caller(secret)
        self.is_authenticated = True

    def can_somewhere(self, action: str) -> bool:
        try:
            self.caller.require_somewhere(action)
        except Forbidden:
            return False
        return True

    def check_token(self) -> None:
        """Raises Unauthorized if the token was revoked, or the broker has begun to require one."""
        self.caller.can(ANY, None)

    @contextmanager
    def translate_errors(self, invalid: Code = Code.INVALID_REQUEST) -> Iterator[None]:
        """Turn jjq's errors into KafkaError, except for an invalid token, which ends the connection."""
        try:
            yield
        except Unauthorized:
            raise
        except JjqError as error:
            raise self.translate(error, invalid) from error

    def translate(self, error: JjqError, invalid: Code) -> KafkaError:
        code = code_of(error, invalid, read_only=self.state.store.read_only)
        if code in _LOGGED_CODES:  # most responses have no room for the message
            self.state.refusals.warn(error.code, f"a request from {self.host} failed: {error}")
        message = without_paths(self.caller.redact(error).message_for("cli"), self.state.store.location)
        return KafkaError(code, shorten_message(message), error.details.get("record"))


def check_partition(partition: int, partitions: Sequence[object]) -> None:
    if not 0 <= partition < len(partitions):
        raise KafkaError(Code.UNKNOWN_TOPIC_OR_PARTITION)
