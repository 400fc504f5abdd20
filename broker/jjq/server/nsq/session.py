"""Executes one connection's commands against the store. It takes and returns bytes, and uses no socket."""

import contextlib
import itertools
import json
import logging
import operator
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from jjq.base.blocking import WouldBlock, without_blocking
from jjq.columns.json_rows import JsonRow
from jjq.errors import (
    ChannelNotFound,
    Forbidden,
    JjqError,
    RecordTooLarge,
    SchemaMismatch,
    TooManyRequests,
    TopicDeleted,
    Unauthorized,
)
from jjq.server.auth.guard import Caller, Guard
from jjq.server.auth.tokens import hash_secret
from jjq.server.nsq.consumer import ACTIONS, NsqConsumer
from jjq.server.nsq.identify import ClientOptions, encode_features, parse_options
from jjq.server.nsq.protocol import OK, Command, CommandParser, ProtocolError, error_frame, response_frame
from jjq.server.operations.internals import cluster_of
from jjq.server.operations.limits import response_bytes
from jjq.server.operations.messages import push_bodies
from jjq.server.operations.redaction import without_paths
from jjq.server.operations.topics import TopicHandles
from jjq.server.settings import ServerSettings
from jjq.store import Store
from jjq.wire import shorten_message

log = logging.getLogger("jjq.server.nsq")

_BATCH_KEY = operator.attrgetter("name", "topic", "number")
_FINS = re.compile(rb"(?:FIN [0-9a-f]{16}\n){0,256}")  # more of them are worth a thread of their own
_PUB = re.compile(rb"PUB ([.\w-]{1,64})\n(.{4})", re.DOTALL)
# Input beyond these limits goes to a thread, which writes it in batches.
_LOOP_BYTES = 16 << 10
_LOOP_PUBS = 4
# These are the client states in nsqd's /stats.
_INITIAL = 0
_SUBSCRIBED = 3
_CLOSING = 4


class NsqSession:
    """The state of one NSQ client.

    It is for one thread at a time, except for `describe` and `publish_counts`. `step` and `close` may block.
    """

    def __init__(
        self, store: Store, settings: ServerSettings, guard: Guard, topics: TopicHandles, peer: tuple[str, int]
    ) -> None:
        self._store = store
        self._settings = settings
        self._guard = guard
        self._topics = topics
        self._peer = peer
        self._token_caller: Caller | None = None
        self._resources = contextlib.ExitStack()
        self.publish_counts: Counter[str] = Counter()
        self._connected_at = int(time.time())
        self._output: list[bytes] = []
        self.parser = CommandParser(settings.max_record_bytes, settings.max_request_bytes)
        self._max_bytes = response_bytes(settings.buffer_bytes)
        self.options = ClientOptions()
        self.consumer: NsqConsumer | None = None
        self.wake: Callable[[], object] = lambda: None  # called in any thread when the consumer needs a step
        self.tls = False  # once set, the connection must upgrade before it passes more input
        self.is_established = False  # the client has completed every required handshake
        self.has_failed = False  # the output ended with a fatal error

    def step(self, data: bytes, deliver: bool) -> bytes:
        """Execute the commands that `data` completes. Return the replies and, with `deliver`, any messages."""
        try:
            self._execute_all(data)
            self._deliver_messages(deliver)
        except ProtocolError as error:
            self._fail(error)
        if not self.is_established and self.parser.has_started and self.tls == self._settings.tls:
            self.is_established = self._token_caller is not None or not self._guard.needs_tokens
        return self._take_output()

    def _deliver_messages(self, deliver: bool) -> None:
        if self.consumer is not None:
            with self._translate_errors("SUB"):
                self._require_caller().authorize("channel.use", self.consumer.channel.topic.name)  # it may be revoked
                self._output.append(self.consumer.deliver(self._max_bytes if deliver else 0))

    def step_now(self, data: bytes, deliver: bool) -> tuple[bytes, bytes | None]:
        """Execute the commands that need no waiting, on the event loop: a few PUB commands, or a consumer's FINs.

        Returns the output, and the input that `step` must then execute in a thread, or None if no step is needed.
        """
        consumer = self.consumer
        if consumer is None:
            return self._publish_now(data)
        if consumer.needs_thread or not self._is_between_commands() or not _FINS.fullmatch(data):
            return b"", data
        try:
            if data:
                with self._translate_errors("FIN"):
                    self._require_caller().authorize("channel.use", consumer.channel.topic.name)
                    message_ids = data.decode().split()[1::2]
                    if not consumer.finish_soon(message_ids):
                        return b"", data
            self._deliver_messages(deliver)
        except ProtocolError as error:
            self._fail(error)
        return self._take_output(), None

    def _is_between_commands(self) -> bool:
        return self.is_established and self.parser.incomplete_command is None and not self.parser.unparsed_bytes

    def _publish_now(self, data: bytes) -> tuple[bytes, bytes | None]:
        """Execute a few leading PUB commands without blocking. Return the replies, and any remaining input or None."""
        is_small = len(data) <= _LOOP_BYTES and data.count(b"PUB ") <= _LOOP_PUBS
        if not is_small or not self._is_between_commands() or cluster_of(self._store) is not None:
            return b"", data
        try:
            while match := _PUB.match(data):
                size = int.from_bytes(match[2])
                if not 0 < size <= min(len(data) - match.end(), self.parser.max_message_bytes):
                    break
                # The suppressed errors mean that nothing was written. The loop then ends, and `step` repeats the
                # command.
                with self._translate_errors("PUB"), contextlib.suppress(WouldBlock, TopicDeleted):
                    self._push_now(match[1].decode(), data[match.end() : match.end() + size])
                    data = data[match.end() + size :]
                    continue
                break
        except ProtocolError as error:
            self._fail(error)
        return self._take_output(), None if self.has_failed else data or None

    def _push_now(self, name: str, body: bytes) -> None:
        """Push one message to the topic `name` without blocking, or raise WouldBlock without writing."""
        topic = self._topics.get(name)
        caller = self._require_caller()
        # Pushes rotate through the partitions, so an attempt that had to be repeated would skip a partition.
        if topic is None or topic.partitions > 1:
            raise WouldBlock
        if topic.config.ephemeral or topic.config.sync == "always":
            raise WouldBlock
        # Only check the rate limit here. The message is charged after the push, so that a repeat is charged once.
        caller.admit_push(name, 0, 0)
        without_blocking(topic.push_many, [body if topic.schema is None else JsonRow(body)])
        self.publish_counts[name] += 1
        self._output.append(OK)
        with contextlib.suppress(TooManyRequests):
            caller.charge_rate_limit(1, len(body))

    def _fail(self, error: ProtocolError) -> None:
        log.debug("closing the connection of %s: %s", self._peer[0], error.code)
        self._output.append(error_frame(error.code, error.reason))
        self.has_failed = True

    def _take_output(self) -> bytes:
        output = self._output
        self._output = []
        return b"".join(output)

    def close(self) -> None:
        """Return the messages in flight to their channel."""
        with contextlib.suppress(JjqError):  # then they return when they time out
            self._resources.close()

    def _execute_all(self, data: bytes) -> None:
        commands: list[Command] = []
        try:
            for command in self.parser.feed(data):
                commands.append(command)
                if command.name == "IDENTIFY":  # it decides how the following bytes are read
                    ready_commands = commands
                    commands = []
                    self._execute(ready_commands)
        finally:  # commands before a malformed one still take effect
            self._execute(commands)
        if (partial_command := self.parser.incomplete_command) is not None and partial_command.topic:
            with self._translate_errors(partial_command.name):  # refuse before buffering a large body
                self._check_tls(partial_command.name)
                self._require_caller().authorize("push", partial_command.topic)

    def _execute(self, commands: Sequence[Command]) -> None:
        """Execute commands. Consecutive ones of one kind share a write or a transaction."""
        for (name, topic, number), batch in itertools.groupby(commands, _BATCH_KEY):
            self._check_tls(name)
            with self._translate_errors(name):
                if name in ACTIONS:
                    ids = [*command.ids for command in batch]
                    consumer = self._require_consumer(name)
                    self._require_caller().authorize("channel.use", consumer.channel.topic.name)
                    self._output.append(consumer.settle(name, ids, number))
                elif name in ("PUB", "MPUB", "DPUB"):
                    self._publish(topic, [command.bodies for command in batch], number / 1000 or None)
                else:
                    for command in batch:
                        self._execute_control(command)

    def _execute_control(self, command: Command) -> None:
        name = command.name
        if name in ("IDENTIFY", "AUTH", "SUB") and self.consumer is not None:
            raise ProtocolError("E_INVALID", f"{name} is not allowed after SUB")
        if name == "IDENTIFY":
            self._output.append(self._identify(command.bodies[0]))
        elif name == "AUTH":
            self._output.append(self._authenticate(command.bodies[0].decode(errors="replace")))
        elif name == "SUB":
            self._subscribe(command.topic, command.channel)
            self._output.append(OK)
        elif name == "RDY":
            consumer = self._require_consumer(name)
            consumer.ready_count = 0 if consumer.is_closing else command.number
        elif name == "CLS":
            consumer = self._require_consumer(name)
            if consumer.is_closing:
                raise ProtocolError("E_INVALID", "CLS was already sent")
            consumer.ready_count = 0
            consumer.is_closing = True
            self._output.append(response_frame(b"CLOSE_WAIT"))

    def _identify(self, body: bytes) -> bytes:
        options = self.options = parse_options(body)
        if not options.feature_negotiation:
            return OK
        upgrade = options.tls_v1 and self._settings.tls and not self.tls
        # Plain bytes that are already buffered would be mistaken for input that came through TLS.
        if upgrade and self.parser.unparsed_bytes:
            raise ProtocolError("E_IDENTIFY_FAILED", "wait for the reply to IDENTIFY before starting TLS")
        if self._settings.tls and not (upgrade or self.tls):
            self._check_tls("AUTH")  # refuse now, or the client would send its token unencrypted
        self.tls |= upgrade
        return response_frame(encode_features(options, tls=upgrade, auth_required=self._guard.needs_tokens))

    def _authenticate(self, secret: str) -> bytes:
        if self._token_caller is not None:
            raise ProtocolError("E_INVALID", "AUTH was already sent")
        token = self._guard.token(hash_secret(secret))
        if token is None:
            raise ProtocolError("E_AUTH_DISABLED", "this broker has no tokens")
        self._token_caller = self._guard.caller(secret)
        count = len({*token.read, *token.write, *token.admin})
        reply = {"identity": token.name, "identity_url": "", "permission_count": count}
        return response_frame(json.dumps(reply).encode())

    def _subscribe(self, topic: str, channel: str) -> None:
        if self.options.heartbeat_interval < 0:
            raise ProtocolError("E_INVALID", "SUB requires heartbeats")
        caller = self._require_caller()
        caller.authorize("channel.create", topic)
        self._resources.enter_context(self._guard.subscription_slot(caller))
        arguments = self._store, caller, topic, channel, self.options, self.options.hostname or self._peer[0]
        try:
            self.consumer = NsqConsumer(*arguments)
        # Try again, because an ephemeral channel or topic vanishes if its last consumer has just left.
        except ChannelNotFound, TopicDeleted:
            self.consumer = NsqConsumer(*arguments)
        self.consumer.wake = self.wake
        self._resources.callback(self.consumer.close)

    def _publish(self, topic: str, requests: Sequence[Sequence[bytes]], delay: float | None) -> None:
        """Push the messages of several commands in one write. `requests` has the message bodies of each command."""

        def push(bodies: Sequence[bytes], replies: int) -> None:
            self._topics.push(topic, lambda handle: push_bodies(handle, bodies, delay))
            self.publish_counts[topic] += len(bodies)
            self._output.append(OK * replies)

        all_bodies = list(itertools.chain.from_iterable(requests))
        self._require_caller().admit_push(topic, len(all_bodies), sum(map(len, all_bodies)))
        try:
            push(all_bodies, len(requests))
        except SchemaMismatch, RecordTooLarge:
            if len(requests) == 1:
                raise
            # Nothing was written. Push the commands one by one, so that the error answers the command that caused it.
            for request in requests:
                push(request, 1)

    def _check_tls(self, name: str) -> None:
        if self._settings.tls and not self.tls and name != "IDENTIFY":
            raise ProtocolError("E_INVALID", "this broker requires TLS; enable tls_v1 in the client")

    def _require_consumer(self, name: str) -> NsqConsumer:
        if self.consumer is None:
            raise ProtocolError("E_INVALID", f"{name} is not allowed before SUB")
        return self.consumer

    def _require_caller(self) -> Caller:
        try:
            return self._token_caller or self._guard.caller(None)
        except Unauthorized:
            raise ProtocolError("E_AUTH_FIRST", "this broker needs a token; set it as the auth secret") from None

    @contextlib.contextmanager
    def _translate_errors(self, name: str) -> Iterator[None]:
        """Translate a command's errors to NSQ's codes."""
        try:
            yield
        except JjqError as error:
            if isinstance(error, Unauthorized):
                code = "E_AUTH_FAILED"
            elif isinstance(error, Forbidden):
                code = "E_UNAUTHORIZED"
            elif isinstance(error, (SchemaMismatch, RecordTooLarge)):
                code = "E_BAD_MESSAGE"
            else:
                code = f"E_{name}_FAILED"
                log.warning("%s from %s failed: %s", name, self._peer[0], error)
            visible_error = error if self._token_caller is None else self._token_caller.redact(error)
            reason = without_paths(visible_error.message_for("cli"), self._store.location)
            raise ProtocolError(code, shorten_message(reason)) from error

    def describe(self) -> dict[str, Any]:
        """Return this client's entry in /stats."""
        (host, port) = self._peer
        options = self.options
        consumer = self.consumer
        counts = Counter() if consumer is None else consumer.counts
        return {
            "client_id": options.client_id or host,
            "hostname": options.hostname or host,
            "user_agent": options.user_agent,
            "version": "V2",
            "remote_address": f"[{host}]:{port}" if ":" in host else f"{host}:{port}",
            "connect_ts": self._connected_at,
            "state": _INITIAL if consumer is None else _CLOSING if consumer.is_closing else _SUBSCRIBED,
            "ready_count": 0 if consumer is None else consumer.ready_count,
            "message_count": counts["sent"],
            "finish_count": counts["FIN"],
            "requeue_count": counts["REQ"],
            "sample_rate": options.sample_rate,
            "tls": self.tls,
            "deflate": False,
            "snappy": False,
            "authed": self._token_caller is not None,
        }
