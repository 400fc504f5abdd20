"""The topics that members can subscribe to, and the patterns that select them."""

import functools
import math
import threading
import time

import pyarrow as pa
import pyarrow.compute as pc

from jjq.base.checks import short_repr
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.groups.assignors import ListedTopic, Topics
from jjq.server.kafka.state import Client
from jjq.server.kafka.topics import kafka_id
from jjq.server.operations.internals import internals
from jjq.store import Store

MAX_BYTES = 1 << 20  # of one member's subscription, which is saved again with every change of its group
_FRESH_S = 1.0
_MATCH_S = 1.0  # the limit on CPU time for matching one pattern against all topics
_NAMES_AT_ONCE = 64


class TopicList:
    """Caches the list of topics for a second, so that heartbeats need no query of their own. Thread-safe."""

    def __init__(self, store: Store) -> None:
        self._catalog = internals(store).groups
        self._mutex = threading.Lock()
        self._read_at = -math.inf
        self._topics: Topics = {}

    def get(self, *, fresh: bool) -> Topics:
        stale_before = time.monotonic() - (0 if fresh else _FRESH_S)
        with self._mutex:
            if self._read_at <= stale_before:
                start_time = time.monotonic()
                rows = self._catalog.topic_sizes()
                self._topics = {name: ListedTopic(kafka_id(key, created), size) for name, key, created, size in rows}
                self._read_at = start_time
            return self._topics


def check_size(client: Client, group: str, size: int) -> None:
    """Refuse a subscription that is too large. The reason is logged, because a classic reply has no room for it."""
    if size > MAX_BYTES:
        message = (
            f"a member of the group {group!r} has a subscription of {size:,} bytes, and the limit is {MAX_BYTES:,}; "
            "divide its topics among several consumers"
        )
        client.state.refusals.warn(("subscription", group), message, client=client.host)
        raise KafkaError(Code.INVALID_REQUEST, message)


def match_topics(pattern: str, topics: Topics) -> frozenset[str]:
    """Return the topics whose whole name matches. Raises KafkaError."""
    matches = _match_names(pattern, " ".join(topics)) if pattern else frozenset[str]()
    if isinstance(matches, str):
        raise KafkaError(Code.INVALID_REGULAR_EXPRESSION, f"cannot use the pattern {short_repr(pattern)}: {matches}")
    return matches


@functools.lru_cache(maxsize=256)
def _match_names(pattern: str, names: str) -> frozenset[str] | str:
    """Return the space-separated `names` that fully match a pattern, or a string that says why the pattern is refused.

    The reason is returned instead of raised, so that it is cached too. Arrow uses RE2, which has Kafka's syntax and
    never backtracks. Names are matched in growing batches, with a check of the time limit before each batch.
    """
    remaining_names = pa.array(names.split(), pa.binary())
    batch_size = 1
    deadline = time.thread_time() + _MATCH_S
    matches: list[bytes] = []
    try:
        # Check the pattern alone first: the parentheses below would make `a)|(b` valid.
        pc.match_substring_regex(pa.array([b""], pa.binary()), pattern)
        while len(remaining_names):
            if time.thread_time() > deadline:
                return "it takes too long to match; use fewer repetitions"
            name_batch = remaining_names[:batch_size]
            remaining_names = remaining_names[batch_size:]
            batch_size = min(2 * batch_size, _NAMES_AT_ONCE)
            matches += name_batch.filter(pc.match_substring_regex(name_batch, f"^(?:{pattern})$")).to_pylist()
    except pa.ArrowInvalid as error:
        return f"{str(error)[:200]}; use RE2's syntax"
    return frozenset(name.decode() for name in matches)
