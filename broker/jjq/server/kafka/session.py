"""Answers one connection's requests in order, and authenticates its client. It takes and returns frames."""

import asyncio
import inspect
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Protocol

from jjq.errors import TooManyRequests, Unauthorized
from jjq.server.counters import RequestCounters
from jjq.server.kafka import fetch, idle_epochs, logs, offsets, produce, topics
from jjq.server.kafka.codes import Code, ProtocolError, storage_error_in
from jjq.server.kafka.groups.coordinator import GroupCoordinator, find_coordinator
from jjq.server.kafka.messages import APIS, FETCH, PRODUCE, Reply, Request, api_of, decode, encode
from jjq.server.kafka.state import Client
from jjq.server.kafka.throttle import Throttle
from jjq.server.kafka.transactions import coordinator as transactions
from jjq.server.kafka.transactions import inspection, retries
from jjq.server.memory import Reservation
from jjq.server.workers import LARGE_WRITE_BYTES, WorkKind, work_kind

type Exchange = tuple[Request, Reply]
type Handler = Callable[
    [Client, Request], Any
]  # a coroutine function runs on the event loop, and any other in a thread

_WORK_BY_API = {
    "Produce": WorkKind.WRITE,
    "EndTxn": WorkKind.LARGE_WRITE,
    "Fetch": WorkKind.READ,
    "ListOffsets": WorkKind.READ,
}
_MECHANISM = "PLAIN"
_HANDSHAKE_BYTES = 64 << 10  # the largest frame before authentication
_CONTROL_BYTES = 8 << 20  # the largest frame without records
_INLINE_BYTES = 16 << 10  # larger frames are decoded in a thread


class PendingInput(Protocol):
    """The bytes that a connection receives while it executes a request."""

    @property
    def has_input(self) -> bool:
        """Whether another request has begun to arrive. Any thread may ask."""

    @property
    def is_open(self) -> bool:
        """False if the client has left, or if that could have gone unnoticed."""

    def take_frames(self, session: KafkaSession, frames: deque[bytes]) -> None:
        """Move complete requests to the empty `frames`. Raises ProtocolError, again and again, for an oversized one."""

    async def wait_for_frames(self, session: KafkaSession, frames: deque[bytes]) -> None:
        """Move complete requests to the empty `frames`, after a brief wait if there are none."""


def build_handlers(coordinator: GroupCoordinator) -> dict[str, Handler]:
    return {
        "Metadata": topics.metadata,
        "CreateTopics": topics.create_topics,
        "DeleteTopics": topics.delete_topics,
        "CreatePartitions": topics.create_partitions,
        "DescribeConfigs": topics.describe_configs,
        "IncrementalAlterConfigs": topics.alter_configs,
        "AlterConfigs": topics.alter_configs,
        "DeleteRecords": logs.delete_records,
        "DescribeLogDirs": logs.describe_log_dirs,
        "InitProducerId": produce.init_producer_id,
        "Fetch": fetch.fetch,
        "ListOffsets": offsets.list_offsets,
        "OffsetForLeaderEpoch": offsets.offset_for_leader_epoch,
        "FindCoordinator": find_coordinator,
        "JoinGroup": coordinator.join,
        "SyncGroup": coordinator.sync,
        "Heartbeat": coordinator.heartbeat,
        "LeaveGroup": coordinator.leave,
        "OffsetCommit": coordinator.commit,
        "OffsetFetch": coordinator.fetch_offsets,
        "OffsetDelete": coordinator.delete_offsets,
        "DescribeGroups": coordinator.describe,
        "ListGroups": coordinator.list_groups,
        "DeleteGroups": coordinator.delete,
        "ConsumerGroupHeartbeat": coordinator.consumer_heartbeat,
        "ConsumerGroupDescribe": coordinator.consumer_describe,
        "AddPartitionsToTxn": transactions.add_partitions,
        "AddOffsetsToTxn": transactions.add_offsets,
        "TxnOffsetCommit": coordinator.commit,
        "EndTxn": transactions.end,
        "ListTransactions": inspection.list_transactions,
        "DescribeTransactions": inspection.describe_transactions,
        "DescribeProducers": inspection.describe_producers,
    }


class KafkaSession:
    def __init__(
        self, client: Client, handlers_by_api: dict[str, Handler], requests: RequestCounters, memory: Reservation
    ) -> None:
        self.client = client
        self._handlers = handlers_by_api
        self.requests = requests
        self._memory = memory
        self._sasl_version: int | None = None  # of the handshake, while its token is awaited
        self._allows_anonymous = False  # the broker had no tokens when the client connected
        self._client_retries = False  # the client retries the requests of a transaction itself
        self._last_group_size = 0  # its number of produce requests
        self.throttle = Throttle(client)
        self.responses = client.responses
        self.is_throttled = False  # it has written nothing of the running request, which can be abandoned
        self.is_established = False  # the client has authenticated, or need not
        self.has_failed = False  # close after sending the output
        self.before_fetch: Callable[[], None] = lambda: None

    @property
    def is_ready(self) -> bool:
        """Whether the client has finished authenticating, so that its next frame is a request."""
        return self.is_established and self._sasl_version is None

    async def start(self) -> None:
        self._allows_anonymous = not await asyncio.to_thread(lambda: self.client.state.guard.needs_tokens)

    def close(self) -> None:
        self.responses.close()

    def frame_limit(self, start: bytes) -> int:
        """The largest frame that begins with these two bytes."""
        if not (self._allows_anonymous or self.is_established):
            return _HANDSHAKE_BYTES
        limit = self.client.state.settings.max_request_bytes
        return limit if api_of(start) is PRODUCE else min(limit, _CONTROL_BYTES)

    @staticmethod
    def may_wait(frame: bytes) -> bool:
        """Whether a request may wait for other clients. It can then be abandoned."""
        return (api := api_of(frame)) is not None and api.name in ("Fetch", "JoinGroup", "SyncGroup")

    async def step(self, frames: deque[bytes], source: PendingInput) -> list[bytearray]:
        """Take at least one frame and return the responses. Raises ProtocolError, or JjqError if the store fails."""
        if self._sasl_version == 0:  # the token follows without a header, and success is an empty frame
            self.has_failed = (await asyncio.to_thread(self._authenticate, frames.popleft())).get("error_code", 0) != 0
            return [] if self.has_failed else [bytearray(4)]
        api = api_of(frames[0])
        name = "unknown" if api is None else api.name
        started_at = time.monotonic()
        if api is PRODUCE:
            self._check_established()
            return await self.resume_reading(self.new_produce_group(), frames, source, started_at)
        return await self._run_request(name, started_at, self._answer_request(frames.popleft(), source, started_at))

    async def resume_fetch(self, frame: bytes, source: PendingInput, started_at: float) -> list[bytearray]:
        """Like `step`, for a fetch that has left the live path."""
        return await self._run_request(FETCH.name, started_at, self._answer_request(frame, source, started_at))

    async def resume_reading(
        self, group: produce.ProduceGroup, frames: deque[bytes], source: PendingInput, started_at: float
    ) -> list[bytearray]:
        """Like `step`, for a group of produce requests that may have been partly decoded."""

        async def read_and_write() -> list[Exchange]:
            return await self._finish_group(group, await self._read_and_write(group, frames, source), started_at)

        return await self._run_request(PRODUCE.name, started_at, read_and_write())

    async def resume_writing(
        self, group: produce.ProduceGroup, rate_error: TooManyRequests | None, started_at: float
    ) -> list[bytearray]:
        """Like `step`, for a decoded group that is over its token's rate limit, or needs a thread of its own."""

        async def write() -> list[Exchange]:
            latest_error = rate_error or await asyncio.to_thread(self.throttle.write, group)
            return await self._finish_group(group, latest_error, started_at)

        return await self._run_request(PRODUCE.name, started_at, write())

    async def _run_request(self, name: str, started_at: float, answer: Awaitable[list[Exchange]]) -> list[bytearray]:
        outcome = "closed"
        work_kind.set(_WORK_BY_API.get(name, WorkKind.OTHER))
        self.requests.begin(name)
        try:
            outcome, output = self.encode_replies(name, await answer, started_at)
        finally:
            self.requests.end(name, outcome, time.monotonic() - started_at)
        return output

    def encode_replies(self, name: str, replies: list[Exchange], started_at: float) -> tuple[str, list[bytearray]]:
        """Return the outcome of the last request, which the caller counts in the metrics, and all responses."""
        outcomes = [_recode_errors(*exchange).name.lower() for exchange in replies]
        last_outcome = outcomes.pop()
        # Several produce requests can be answered together.
        for outcome in outcomes:
            self.requests.begin(name)
            self.requests.end(name, outcome, time.monotonic() - started_at)
        is_produce = name == PRODUCE.name
        output = [encode(*exchange) for exchange in replies if not is_produce or self._is_acknowledged(*exchange)]
        return last_outcome, output

    async def _answer_request(self, frame: bytes, source: PendingInput, started_at: float) -> list[Exchange]:
        """Answer one request other than Produce.

        After a temporary error, the broker repeats a transaction's request for a client that would not retry it.
        """
        request = decode(frame) if len(frame) <= _INLINE_BYTES else await asyncio.to_thread(decode, frame)
        name = request.api.name
        if name == "ApiVersions":
            self.is_established |= self._allows_anonymous
            self.client.needs_idle_epochs = idle_epochs.is_needed(request)
            self._client_retries = retries.client_retries(request)
            return [(request, _answer_api_versions(request))]
        if name == "SaslHandshake":
            return [(request, self._answer_sasl_handshake(request))]
        if name == "SaslAuthenticate":
            return [(request, await asyncio.to_thread(self._authenticate, request.body.auth_bytes))]
        self._check_established()
        if request.api is FETCH:
            self.before_fetch()
        self.client.request_started_at = started_at
        deadline = started_at + retries.WAIT_S
        reply = await self._dispatch_request(request)
        while (
            name in retries.REQUESTS
            and not self._client_retries
            and _recode_errors(request, reply) in retries.TEMPORARY_CODES
        ):
            if time.monotonic() + retries.PAUSE_S > deadline:
                break
            await asyncio.sleep(retries.PAUSE_S)
            if not source.is_open:
                break
            reply = await self._dispatch_request(request)
        return [(request, reply)]

    async def _dispatch_request(self, request: Request) -> Reply:
        handler = self._handlers[request.api.name]
        if not inspect.iscoroutinefunction(handler):
            return await asyncio.to_thread(self._run_handler, handler, request)
        reply: Reply = await handler(self.client, request)
        return reply

    def _run_handler(self, handler: Handler, request: Request) -> Reply:
        self.client.check_token()
        reply: Reply = handler(self.client, request)
        return reply

    def _check_established(self) -> None:
        if not (self._allows_anonymous or self.is_established):
            raise ProtocolError("this broker needs a token; use SASL PLAIN with the token as the password")
        self.is_established = True

    def new_produce_group(self) -> produce.ProduceGroup:
        return produce.ProduceGroup(self.client, self._memory)

    def record_group(self, group: produce.ProduceGroup, started_at: float) -> None:
        """Record the size and duration of a group's first attempt to write."""
        self._last_group_size = len(group.replies)
        self.client.state.small_batches.count(group.small_batch_topics, time.monotonic() - started_at)

    async def _finish_group(
        self, group: produce.ProduceGroup, rate_error: TooManyRequests | None, started_at: float
    ) -> list[Exchange]:
        """Return each request with its reply. A group that is over its token's rate limit waits and tries again."""
        self.record_group(group, started_at)
        while rate_error is not None:
            self.is_throttled = True
            await self.throttle.wait(group, rate_error)
            self.is_throttled = False
            rate_error = await asyncio.to_thread(self.throttle.write, group)
        return group.replies

    async def _read_and_write(
        self, group: produce.ProduceGroup, frames: deque[bytes], source: PendingInput
    ) -> TooManyRequests | None:
        """Decode and write a group in worker threads. Return the rate-limit error if the group must wait.

        Requests that arrive during decoding join the group. Otherwise a producer's five requests in flight stay divided
        between two groups, which doubles the commits. The group waits briefly for another request if one has begun to
        arrive, or if the previous group had more requests.
        """

        def may_grow() -> bool:
            return group.wants_more and not frames and (source.has_input or len(group.replies) < self._last_group_size)

        def read() -> tuple[bool, TooManyRequests | None]:
            """Read the group, and write it if it is small and complete, which saves a change of thread.

            Returns whether a write was attempted, and any rate-limit error.
            """
            group.read(frames)
            if group.largest_batch_bytes > LARGE_WRITE_BYTES or may_grow():
                return False, None
            return True, self.throttle.write(group)

        while True:
            try:
                is_submitted, rate_error = await asyncio.to_thread(read)
            except produce.NoMemory:
                await self._memory.admit_async()
                continue
            if is_submitted or not may_grow():
                break
            await source.wait_for_frames(self, frames)
            if not frames:
                break
        if is_submitted:
            return rate_error
        work_kind.set(WorkKind.LARGE_WRITE if group.largest_batch_bytes > LARGE_WRITE_BYTES else WorkKind.WRITE)
        return await asyncio.to_thread(self.throttle.write, group)

    def _is_acknowledged(self, request: Request, reply: Reply) -> bool:
        """Return whether a produce request gets a response.

        With acks=0, a failure closes the connection, because there is no other way to report it.
        """
        # `ProduceGroup` has replaced the request's body with its `acks` value.
        if request.body == 0 and any(_find_failures(reply)):
            self.has_failed = True
        return bool(request.body)

    def _answer_sasl_handshake(self, request: Request) -> Reply:
        code = Code.NONE
        if self.client.is_authenticated or self._sasl_version is not None:
            code = Code.ILLEGAL_SASL_STATE
        elif request.body.mechanism != _MECHANISM:
            code = Code.UNSUPPORTED_SASL_MECHANISM
        self.has_failed = code != Code.NONE
        self._sasl_version = request.version
        return {"error_code": code, "mechanisms": [_MECHANISM]}

    def _authenticate(self, message: bytes) -> Reply:
        """Authenticate the client with a SASL PLAIN message.

        The message has an authorisation ID, a user name and a password (RFC 4616). Only the password counts.
        """
        had_handshake = self._sasl_version is not None
        self._sasl_version = None
        self.has_failed = True
        if not had_handshake:
            return {"error_code": Code.ILLEGAL_SASL_STATE, "error_message": "send SaslHandshake first"}
        sasl_fields = message.decode(errors="replace").split("\0")
        try:
            if len(sasl_fields) != 3:
                raise Unauthorized("the SASL PLAIN message is malformed")
            self.client.authenticate(sasl_fields[2])
        except Unauthorized as error:
            reason = f"{error.message}; the SASL password must be a jjq token"
            return {"error_code": Code.SASL_AUTHENTICATION_FAILED, "error_message": reason}
        self.is_established = True
        self.has_failed = False
        return {"error_message": None}


def _answer_api_versions(request: Request) -> Reply:
    """List the supported versions. A client that is too new gets them with an error, and asks again."""
    api_keys = [
        {"api_key": api.key, "min_version": api.min_version, "max_version": api.max_version} for api in APIS.values()
    ]
    return {"error_code": Code.UNSUPPORTED_VERSION if request.body is None else Code.NONE, "api_keys": api_keys}


def _recode_errors(request: Request, reply: Reply) -> Code:
    """Give the store's failures a code that clients retry in this request. Returns the reply's first error."""
    failures = list(_find_failures(reply))
    for failure in failures:
        if failure["error_code"] == Code.KAFKA_STORAGE_ERROR:
            failure["error_code"] = storage_error_in(request.api.name, request.version)
    return Code(failures[0]["error_code"]) if failures else Code.NONE


def _find_failures(reply: Reply) -> Iterator[Reply]:
    """Yield the reply and each of its nested replies, if it has an error code."""
    if reply.get("error_code"):
        yield reply
    for value in reply.values():
        if type(value) is list and value and type(value[0]) is dict:
            for nested_reply in value:
                yield from _find_failures(nested_reply)
