"""Publish and subscribe among the processes that share a store.

```python
with store.pubsub() as subscription:
    subscription.subscribe("news")
    subscription.psubscribe("log.*")
    message = subscription.get_message(timeout=1.0)     # {"type": ..., "pattern": ..., "channel": ..., "data": ...}

store.publish("news", b"hello")                         # -> how many live subscriptions it reached
```

Messages and confirmations have the same shape as in redis-py. A subscription reads each topic's log from the point at
which it subscribed, so messages wait until it asks for them. It ends with its process.
"""

import contextlib
import functools
import inspect
import re
import threading
import time
from abc import ABCMeta, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from typing import Any

from jjq.access.store_state import StoreState
from jjq.api.consume.redis_compat import Name, as_payload, as_text, flag_may_come_first, flatten, text_list
from jjq.api.handle import Handle
from jjq.api.produce.accumulator import PushFuture
from jjq.base.checks import Timeout, check_bool, check_timeout, counted, estimate_bytes, short_repr
from jjq.base.patterns import check_pattern
from jjq.base.suggestions import with_keyword_suggestions
from jjq.errors import DamagedSegment, InvalidArgument, StoreClosed, StoreError
from jjq.model import check_name

Message = dict[str, Any]
type Handler = Callable[[Message], object]
type ExceptionHandler = Callable[[BaseException, PubSub, PubSubWorkerThread], object]

_BACKLOG_MESSAGES = 1000
_BACKLOG_BYTES = 8 << 20
_WORKER_WAIT_S = 0.25  # the shortest wait of a worker thread, so that it does not spin


class _BackendDispatch(ABCMeta):
    """Makes `PubSub(store)` return the subclass for the store's backend."""

    @with_keyword_suggestions("PubSub")
    def __call__(self, store: Any, *, decode_responses: bool = False, ignore_subscribe_messages: bool = False) -> Any:  # noqa: N804
        if self is PubSub:
            create = store.pubsub
        else:
            create = functools.partial(super().__call__, store)
        return create(decode_responses=decode_responses, ignore_subscribe_messages=ignore_subscribe_messages)


class PubSub(Handle, metaclass=_BackendDispatch):
    """A subscription to topics by name and by pattern. Close it, or use a `with` block.

    One thread at a time reads messages; others may subscribe and unsubscribe meanwhile.
    """

    _factory = "pubsub"

    def __init__(
        self, store: StoreState, *, decode_responses: bool = False, ignore_subscribe_messages: bool = False
    ) -> None:
        super().__init__(store)
        self._decode = check_bool(decode_responses, "decode_responses")
        self._skips_confirmations = check_bool(ignore_subscribe_messages, "ignore_subscribe_messages")
        self._names: set[str] = set()
        self._patterns: dict[str, re.Pattern[str]] = {}
        self._pending_messages: deque[Message] = deque()
        self._name_handlers: dict[str, Handler | None] = {}
        self._pattern_handlers: dict[str, Handler | None] = {}
        self.dropped = 0  # messages that a bounded topic dropped before this subscription read them

    def __repr__(self) -> str:
        if self._closed:
            return "<PubSub closed>"
        names = counted(len(self._names), "name")
        patterns = counted(len(self._patterns), "pattern")
        return f"<PubSub {names}, {patterns}>"

    @property
    def subscribed(self) -> bool:
        """Whether any name or pattern is subscribed."""
        return bool(self._names or self._patterns)

    @property
    @abstractmethod
    def id(self) -> str | None:
        """None before the first subscribe."""

    @property
    def names(self) -> list[str]:
        """The subscribed names, sorted."""
        return sorted(self._names)

    @property
    def patterns(self) -> list[str]:
        """The subscribed patterns, sorted."""
        return sorted(self._patterns)

    @property
    def channels(self) -> dict[Name, Handler | None]:
        """The subscribed names and their handlers."""
        if self._decode:
            return {name: self._name_handlers.get(name) for name in self.names}
        return {name.encode(): self._name_handlers.get(name) for name in self.names}

    def subscribe(self, *names: Name | Iterable[Name], **handlers: Handler | None) -> None:
        """Receives the messages of these topics from now on. The topics need not exist yet.

        With `name=handler`, reading a message of that topic calls the handler instead of returning the message.
        """
        topic_names = [check_name(name, "topic") for name in flatten([*names, *handlers])]
        if not topic_names:
            raise InvalidArgument("subscribe to at least one name, or use psubscribe('*') for all topics")
        with self._mutex:
            self._name_handlers |= _checked_handlers(topic_names, handlers)
            self._change_each("subscribe", dict.fromkeys(topic_names))

    def psubscribe(self, *patterns: Name | Iterable[Name], **handlers: Handler | None) -> None:
        """Like `subscribe`, for all current and future topics that match these patterns."""
        pattern_texts = [check_pattern(pattern) for pattern in flatten([*patterns, *handlers])]
        if not pattern_texts:
            raise InvalidArgument("psubscribe to at least one pattern; '*' matches all topics")
        with self._mutex:
            self._pattern_handlers |= _checked_handlers(pattern_texts, handlers)
            self._change_each("psubscribe", dict.fromkeys(pattern_texts))

    def unsubscribe(self, *names: Name | Iterable[Name]) -> None:
        """Unsubscribes from these names, or from all names if none is given."""
        self._change_each("unsubscribe", text_list(names) or self.names or [""])

    def punsubscribe(self, *patterns: Name | Iterable[Name]) -> None:
        """Unsubscribes from these patterns, or from all patterns if none is given."""
        self._change_each("punsubscribe", text_list(patterns) or self.patterns or [""])

    def ping(self, message: Name | float | None = None) -> None:
        """Checks the store or broker, and queues a message of type `pong`."""
        data = b"" if message is None else as_payload(message)
        with self._mutex:
            self._check_open()
            self._buffer_backlog()
            if isinstance(data, str):
                data = data.encode()
            self._reply(self._message("pong", pattern=None, channel=None, data=data))

    def _change_each(self, kind: str, names: Iterable[str]) -> None:
        """Applies one kind of change to each name or pattern, and queues the confirmations.

        An empty name gives a confirmation without a channel, as Redis does when there is nothing to unsubscribe from.
        """
        with self._mutex:
            self._check_open()
            if self.subscribed:
                # The next read reports such an error, unless this change unsubscribes from the failing topic.
                with contextlib.suppress(DamagedSegment, StoreError):
                    self._buffer_backlog()
            for name in names:
                self._change(kind, name)
                count = len(self._names) + len(self._patterns)
                channel = name.encode(errors="replace") or None
                self._reply(self._message(kind, pattern=None, channel=channel, data=count))

    def _buffer_backlog(self) -> None:
        """Queues the messages published so far, so that they precede a change and are not affected by it."""
        size = estimate_bytes(list(self._pending_messages))
        while len(self._pending_messages) < _BACKLOG_MESSAGES and size < _BACKLOG_BYTES:
            message = self._buffer_next()
            if not message:
                break
            size += estimate_bytes(message)

    def _reply(self, message: Message) -> None:
        self._pending_messages.append(message)

    def _message(self, kind: str, pattern: bytes | None, channel: bytes | None, data: Any) -> Message:
        return {"type": kind, "pattern": pattern, "channel": channel, "data": data}

    def _decode_and_route(self, message: Message) -> tuple[Message, Handler | None]:
        """Decodes a message and finds its handler. A handler lasts until the unsubscribe confirmation is read."""
        kind = message["type"]
        name = str(as_text(message["pattern"] or message["channel"] or ""))
        handler = None
        if kind == "message":
            handler = self._name_handlers.get(name)
        elif kind == "pmessage":
            handler = self._pattern_handlers.get(name)
        else:
            with self._mutex:
                if kind == "unsubscribe" and name not in self._names:
                    self._name_handlers.pop(name, None)
                elif kind == "punsubscribe" and name not in self._patterns:
                    self._pattern_handlers.pop(name, None)
        if self._decode:
            message = {key: value.decode() if isinstance(value, bytes) else value for key, value in message.items()}
        return message, handler

    @flag_may_come_first
    def get_message(self, timeout: Timeout = 0.0, *, ignore_subscribe_messages: bool = False) -> Message | None:
        """The next message or confirmation, or None after `timeout` seconds. A timeout of None waits forever.

        If the message has a handler, calls it and returns None.
        """
        skips_confirmations = (
            check_bool(ignore_subscribe_messages, "ignore_subscribe_messages") or self._skips_confirmations
        )
        seconds = check_timeout(timeout)
        began_at = time.monotonic()
        remaining_s = seconds
        while True:
            if seconds:
                remaining_s = max(0.0, began_at + seconds - time.monotonic())
            raw_message = self._get_message(remaining_s)
            if not raw_message:
                return None
            message, handler = self._decode_and_route(raw_message)
            if handler is not None:
                _call_handler(handler, message)
                return None
            if not (skips_confirmations and _is_confirmation(message)):
                return message

    def listen(self) -> Iterator[Message]:
        """Yields messages, or calls their handlers, until there are no names, patterns or unread messages left."""
        while self._is_listening():
            raw_message = self._get_message(None)
            if raw_message:
                message, handler = self._decode_and_route(raw_message)
                if handler is not None:
                    _call_handler(handler, message)
                elif not (self._skips_confirmations and _is_confirmation(message)):
                    yield message

    def _is_listening(self) -> bool:
        if self.subscribed:
            return True
        # Take the mutex, because a thread that has just unsubscribed may not have queued its confirmation yet.
        with self._mutex:
            return bool(self._pending_messages)

    def __aiter__(self) -> AsyncIterator[Message]:
        """Like `listen`, without blocking the event loop. Handlers may be coroutine functions."""
        return self._listen_async()

    async def _listen_async(self) -> AsyncIterator[Message]:
        while self._is_listening():
            await self._prefetch()
            if self._pending_messages:
                message, handler = self._decode_and_route(self._pending_messages.popleft())
                if handler is not None:
                    result = handler(message)
                    # A handler that happens to return a producer's future has not asked to wait for the write.
                    if inspect.isawaitable(result) and not isinstance(result, PushFuture):
                        await result
                elif not (self._skips_confirmations and _is_confirmation(message)):
                    yield message

    def run_in_thread(
        self, sleep_time: Timeout = 0.0, daemon: bool = False, exception_handler: ExceptionHandler | None = None
    ) -> PubSubWorkerThread:
        """Starts a thread that calls the handlers until its `stop` method is called.

        `sleep_time` is how long it waits for a message between checks for `stop`. An exception ends the thread, unless
        there is an `exception_handler(error, subscription, thread)`.
        """
        self._check_open()
        names = self.names
        patterns = self.patterns
        _require_handlers(names, self._name_handlers)
        _require_handlers(patterns, self._pattern_handlers)
        thread = PubSubWorkerThread(self, check_timeout(sleep_time) or 0.0, daemon, exception_handler)
        thread.start()
        return thread

    def reset(self) -> None:
        """Removes all names, patterns, handlers and unread messages. The subscription stays usable."""
        with self._mutex:
            if not self._closed:
                self.unsubscribe()
                self.punsubscribe()
                while message := self._get_message(0.0):
                    if _is_confirmation(message):
                        self._decode_and_route(message)

    def close(self) -> None:
        """Ends the subscription and discards its unread messages. Closing it again has no effect."""
        self._names = set()
        self._patterns = {}
        self._pending_messages.clear()

    @abstractmethod
    def _change(self, kind: str, name: str) -> None:
        """Applies one change, named like its public method, and updates `_names` and `_patterns`."""

    @abstractmethod
    def _buffer_next(self) -> Message | None:
        """Appends the next message to `_pending_messages` and returns it, without waiting. Call it under the mutex."""

    @abstractmethod
    def _get_message(self, seconds: float | None) -> Message | None:
        """Removes and returns the next message, before decoding and handlers."""

    @abstractmethod
    async def _prefetch(self) -> None:
        """Waits for a message and leaves it in `_pending_messages`, even if cancelled. May return without one."""


class PubSubWorkerThread(threading.Thread):
    """The thread of `PubSub.run_in_thread`. It also ends when the subscription or its store is closed."""

    def __init__(
        self, pubsub: PubSub, sleep_time: float, daemon: bool, exception_handler: ExceptionHandler | None
    ) -> None:
        super().__init__(name="jjq-pubsub", daemon=daemon)
        self.pubsub = pubsub
        self.sleep_time = sleep_time
        self.exception_handler = exception_handler
        self._stopping = False

    def run(self) -> None:
        with contextlib.suppress(StoreClosed):
            while not self._stopping:
                try:
                    self.pubsub.get_message(max(self.sleep_time, _WORKER_WAIT_S))
                except Exception as error:
                    self.pubsub._check_open()
                    if self.exception_handler is None:
                        raise
                    self.exception_handler(error, self.pubsub, self)
            self.pubsub.reset()

    def stop(self) -> None:
        """Asks the thread to reset the subscription and end. Use `join` to wait for that."""
        self._stopping = True


def _checked_handlers(names: list[str], handlers: Mapping[str, Any]) -> dict[str, Handler | None]:
    for name, handler in handlers.items():
        if handler is not None and not callable(handler):
            raise InvalidArgument(f"the handler of {name!r} must be callable, not {short_repr(handler)}")
    return {name: handlers.get(name) for name in names}


def _require_handlers(names: list[str], handlers: Mapping[str, Handler | None]) -> None:
    for name in names:
        if handlers.get(name) is None:
            raise InvalidArgument(f"{name!r} has no handler; subscribe to it with **{{{name!r}: handler}}")


def _call_handler(handler: Handler, message: Message) -> None:
    """Calls a handler, which must not be a coroutine function."""
    result = handler(message)
    if inspect.iscoroutine(result):
        result.close()
        raise InvalidArgument("the handler is a coroutine function; read the subscription with `async for`")


def _is_confirmation(message: Message) -> bool:
    return bool(message["type"].endswith("subscribe"))
