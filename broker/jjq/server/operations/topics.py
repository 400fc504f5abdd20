"""Cached topic handles for protocols that name the topic in every push."""

import threading
import time
from collections.abc import Callable, Collection, Iterable

from jjq.access.by_name import by_name
from jjq.api.topic import Topic
from jjq.errors import TopicDeleted

_FRESH_S = 2.0  # handles expire because other processes may alter a topic's limits
_PATIENCE_S = 1.0


class RecentHandles:
    """The handles that were opened in the last two seconds, by name or by ID. Thread-safe."""

    def __init__(self) -> None:
        self._topics: dict[str, tuple[Topic, float]] = {}  # with the time each was opened
        self._pruned_at = 0.0

    def get(self, key: str) -> Topic | None:
        topic, opened_at = self._topics.get(key, (None, 0.0))
        return topic if time.monotonic() - opened_at < _FRESH_S else None

    def add(self, key: str, topic: Topic) -> None:
        if (now := time.monotonic()) - self._pruned_at >= _FRESH_S:
            self._pruned_at = now
            for cached_key in self._topics.copy():
                if self.get(cached_key) is None:
                    self.forget(cached_key)
        # A handle that is cached by ID must not switch to a successor. The client does that itself, so that a resent
        # push goes to the same topic.
        if key == topic.id:
            topic.stay()
        self._topics[key] = topic, now

    def forget(self, key: str) -> None:
        self._topics.pop(key, None)


class TopicHandles:
    """Opens and caches topic handles by name. Thread-safe. `open_topic` works like `Store.topic_on_first_use`."""

    def __init__(self, open_topic: Callable[[str, Callable[[Topic], object]], Topic]) -> None:
        self._open = open_topic
        self._topics = RecentHandles()
        self.get = self._topics.get
        self.forget = self._topics.forget
        self._requested_names: set[str] = set()  # of `get_all`, since it last opened topics
        self._renewal_lock = threading.Lock()

    def get_and_track(self, name: str) -> Topic | None:
        """Like `get`, and the next renewal by `get_all` includes the topic."""
        self._requested_names.add(name)
        return self.get(name)

    def get_all(self, names: Iterable[str], open_all: Callable[[Collection[str]], list[Topic]]) -> dict[str, Topic]:
        """Return handles for the named topics that exist.

        If a handle is missing or has expired, one call of `open_all` renews all topics that any caller has requested
        since the last renewal.
        """
        topics = {name: self.get(name) for name in names}
        self._requested_names.update(topics)
        if None in topics.values():
            # Callers that find the handles expired at the same moment wait for one query, unless that hangs.
            has_lock = self._renewal_lock.acquire(timeout=_PATIENCE_S)
            try:
                topics = {name: self.get(name) for name in topics}
                if None in topics.values():
                    names_to_open = {*self._requested_names.copy(), *topics}
                    self._requested_names = set()
                    fresh_topics = {topic.name: self.add(topic) for topic in open_all(names_to_open)}
                    topics = {name: fresh_topics.get(name) for name in topics}
            finally:
                if has_lock:
                    self._renewal_lock.release()
        return {name: topic for name, topic in topics.items() if topic is not None}

    def add(self, topic: Topic) -> Topic:
        self._topics.add(topic.name, topic)
        return topic

    def push[Result](self, name: str, push: Callable[[Topic], Result]) -> Result:
        """Call `push` with a topic, creating it on first use. Repeat it whenever the topic is replaced."""
        topic = self.get(name) or self.add(self._open(name, push))
        try:
            return push(topic)
        except TopicDeleted as error:
            self.forget(name)
            may_have_written = error.outcome is not None
            if may_have_written and self._open(name, push).row.stands_for(topic.id):
                raise  # a correction keeps the written records, so a repeat would duplicate them
        return self._push_to_current(name, push)

    def _push_to_current[Result](self, name: str, push: Callable[[Topic], Result]) -> Result:
        """Like `push`, but open a new handle for each attempt."""

        def reopen(name: str) -> Topic:
            return self.add(self._open(name, push))

        return by_name(reopen, lambda find: push(find(name)), retries_replacements=True)
