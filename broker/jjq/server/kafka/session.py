"""Answers one connection's requests in order, and authenticates its client. It takes and returns frames."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from jjq.base.blocking import WouldBlock, without_blocking
from jjq.errors import TooManyRequests, Unauthorized
from jjq.server.counters import Requests
from jjq.server.kafka import fetch, idle_epochs, logs, offsets, produce, topics
from jjq.server.kafka.codes import Code, ProtocolError, storage_error_in
from jjq.server.kafka.groups.coordinator import Coordinator, find_coordinator
from jjq.server.kafka.messages import APIS, PRODUCE, Reply, Request, api_of, decode, encode
from jjq.server.kafka.state import Client
from jjq.server.kafka.throttle import Throttle
from jjq.server.kafka.transactions import coordinator as transactions
from jjq.server.kafka.transactions import inspection, retries
from jjq.server.memory import Hold
from jjq.server.workers import LARGE_WRITE_BYTES, Work, work

Handler = Callable[[Client, Request], Any]  # a coroutine function runs on the event loop, and any other in a thread

_WORK = {"Produce": Work.WRITE, "EndTxn": Work.LARGE_WRITE, "Fetch": Work.READ, "ListOffsets": Work.READ}
_MECHANISM = "PLAIN"
_HANDSHAKE_BYTES = 64 << 10  # the largest frame before authentication
_CONTROL_BYTES = 8 << 20  # the largest frame without records
_INLINE_BYTES = 16 << 10  # larger frames are decoded in a thread
_LOOP_BYTES = LARGE_WRITE_BYTES  # of produce requests that the event loop decodes


class Input(Protocol):
    """The bytes that a connection receives while it executes a request."""

    @property
    def has_input(self) -> bool:
        """Whether another request has begun to arrive. Any thread may ask."""

    @property
    def is_open(self) -> bool:
        """False if the client has left, or if that could have gone unnoticed."""

    def take_frames(self, session: Session, frames: deque[bytes]) -> None:
        """Move complete requests to the empty `frames`. Raises ProtocolError, again and again, for an oversized one."""

    async def take_arrived(self, session: Session, frames: deque[bytes]) -> None:
        """Move complete requests to the empty `frames`, after a brief wait if there are none."""


def handlers(coordinator: Coordinator) -> dict[str, Handler]:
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


class Session:
    def __init__(self, client: Client, table: dict[str, Handler], requests: Requests, memory: Hold) -> None:
        self._client = client
        self._handlers = table
        self._requests = requests
        self._memory = memory
        self._sasl_version: int | None = None  # of the handshake, while its token is awaited
        self._open = False  # the broker had no tokens when the client connected
        self._is_patient = False  # the client retries the requests of a transaction itself
        self._last_group = 0  # its number of produce requests
        self.throttle = Throttle(client)
        self.responses = client.responses
        self.is_throttled = False  # it has written nothing of the running request, which can be abandoned
        self.established = False  # the client has authenticated, or need not
        self.failed = False  # close after sending the output

    async def start(self) -> None:
        self._open = not await asyncio.to_thread(lambda: self._client.state.guard.needs_tokens)

    def close(self) -> None:
        self.responses.close()
        self._client.stop_following()

    def frame_limit(self, start: bytes) -> int:
        """The largest frame that begins with these two bytes."""
        if not (self._open or self.established):
            return _HANDSHAKE_BYTES
        limit = self._client.state.settings.max_request_bytes
        return limit if api_of(start) is PRODUCE else min(limit, _CONTROL_BYTES)

    @staticmethod
    def may_wait(frame: bytes) -> bool:
        """Whether a request may wait for other clients. It can then be abandoned."""
        return (api := api_of(frame)) is not None and api.name in ("Fetch", "JoinGroup", "SyncGroup")

    async def step(self, frames: deque[bytes], source: Input) -> list[bytearray]:
        """Take at least one frame and return the responses. Raises ProtocolError, or JjqError if the store fails."""
        if self._sasl_version == 0:  # the token follows without a header, and success is an empty frame
            self.failed = (await asyncio.to_thread(self._authenticate, frames.popleft())).get("error_code", 0) != 0
            return [] if self.failed else [bytearray(4)]
        api = api_of(frames[0])
        name = "unknown" if api is None else api.name
        began = time.monotonic()
        result = "closed"
        work.set(_WORK.get(name, Work.OTHER))
        self._requests.begin(name)
        try:
            replies = await (
                self._produce(frames, source) if api is PRODUCE else self._answer(frames.popleft(), source)
            )
            results = [_finish(*each).name.lower() for each in replies]
            result = results.pop()
            for each in results:
                self._requests.begin(name)
                self._requests.end(name, each, time.monotonic() - began)
        finally:
            self._requests.end(name, result, time.monotonic() - began)
        return [encode(*each) for each in replies if api is not PRODUCE or self._is_acknowledged(*each)]

    async def _answer(self, frame: bytes, source: Input) -> list[tuple[Request, Reply]]:
        request = decode(frame) if len(frame) <= _INLINE_BYTES else await asyncio.to_thread(decode, frame)
        name = request.api.name
        if name == "ApiVersions":
            self.established |= self._open
            self._client.needs_idle_epochs = idle_epochs.is_needed(request)
            self._is_patient = retries.is_patient(request)
            return [(request, _api_versions(request))]
        if name == "SaslHandshake":
            return [(request, self._handshake(request))]
        if name == "SaslAuthenticate":
            return [(request, await asyncio.to_thread(self._authenticate, request.body.auth_bytes))]
        self._check_established()
        self._client.asked_at = time.monotonic()
        deadline = self._client.asked_at + retries.WAIT_S
        reply = await self._handle(request)
        while name in retries.REQUESTS and not self._is_patient and _finish(request, reply) in retries.TEMPORARY:
            if time.monotonic() + retries.PAUSE_S > deadline:
                break
            await asyncio.sleep(retries.PAUSE_S)
            if not source.is_open:
                break
            reply = await self._handle(request)
        return [(request, reply)]

    async def _handle(self, request: Request) -> Reply:
        handler = self._handlers[request.api.name]
        if not inspect.iscoroutinefunction(handler):
            return await asyncio.to_thread(self._run, handler, request)
        reply: Reply = await handler(self._client, request)
        return reply

    def _run(self, handler: Handler, request: Request) -> Reply:
        self._client.check_token()
        reply: Reply = handler(self._client, request)
        return reply

    def _check_established(self) -> None:
        if not (self._open or self.established):
            raise ProtocolError("this broker needs a token; use SASL PLAIN with the token as the password")
        self.established = True

    async def _produce(self, frames: deque[bytes], source: Input) -> list[tuple[Request, Reply]]:
        self._check_established()
        batch = produce.ProduceGroup(self._client, self._memory)
        state = self._client.state
        began = time.monotonic()
        is_small = state.is_local and _read_small(batch, frames)
        if is_small:
            await state.writer.await_turn(batch.topics)
            if source.has_input and not frames:
                with contextlib.suppress(ProtocolError):
                    source.take_frames(self, frames)
                is_small = _read_small(batch, frames)
        limit = await (self._write_small(batch) if is_small else self._read_and_write(batch, frames, source))
        self._last_group = len(batch.replies)
        state.small_batches.count(batch.small_batches, time.monotonic() - began)
        while limit is not None:
            self.is_throttled = True
            await self.throttle.wait(batch, limit)
            self.is_throttled = False
            limit = await asyncio.to_thread(self.throttle.write, batch)
        return batch.replies

    async def _write_small(self, batch: produce.ProduceGroup) -> TooManyRequests | None:
        """A change of thread costs more than a small append that needs no sync, so the event loop tries first."""
        with contextlib.suppress(WouldBlock):
            return self.throttle.write(batch, may_block=False)
        if not await batch.write_shared():
            return await asyncio.to_thread(self.throttle.write, batch)
        self.throttle.announce(batch)
        return None

    async def _read_and_write(
        self, batch: produce.ProduceGroup, frames: deque[bytes], source: Input
    ) -> TooManyRequests | None:
        """Decode and write in the connection's own threads. Requests that arrive while a group is decoded join it.

        Otherwise a producer's five requests in flight stay divided between two groups, which doubles the commits.
        A group waits briefly for a request that has begun to arrive, or if the previous group had more.
        """

        def may_grow() -> bool:
            return batch.wants_more and not frames and (source.has_input or len(batch.replies) < self._last_group)

        def read() -> tuple[bool, TooManyRequests | None]:
            """Also writes a small group that is complete, which saves a change of thread."""
            batch.read(frames)
            if batch.largest > LARGE_WRITE_BYTES or may_grow():
                return False, None
            return True, self.throttle.write(batch)

        while True:
            try:
                is_submitted, limit = await asyncio.to_thread(read)
            except produce.NoMemory:
                await self._memory.admit_async()
                continue
            if is_submitted or not may_grow():
                break
            await source.take_arrived(self, frames)
            if not frames:
                break
        if is_submitted:
            return limit
        work.set(Work.LARGE_WRITE if batch.largest > LARGE_WRITE_BYTES else Work.WRITE)
        return await asyncio.to_thread(self.throttle.write, batch)

    def _is_acknowledged(self, request: Request, reply: Reply) -> bool:
        """With acks=0, closing the connection is the only way to report a failure."""
        if request.body == 0 and any(_failures(reply)):
            self.failed = True
        return bool(request.body)

    def _handshake(self, request: Request) -> Reply:
        code = Code.NONE
        if self._client.authenticated or self._sasl_version is not None:
            code = Code.ILLEGAL_SASL_STATE
        elif request.body.mechanism != _MECHANISM:
            code = Code.UNSUPPORTED_SASL_MECHANISM
        self.failed = code != Code.NONE
        self._sasl_version = request.version
        return {"error_code": code, "mechanisms": [_MECHANISM]}

    def _authenticate(self, message: bytes) -> Reply:
        """The message has an authorisation ID, a user name and a password (RFC 4616). Only the password counts."""
        expected = self._sasl_version is not None
        self._sasl_version = None
        self.failed = True
        if not expected:
            return {"error_code": Code.ILLEGAL_SASL_STATE, "error_message": "send SaslHandshake first"}
        parts = message.decode(errors="replace").split("\0")
        try:
            if len(parts) != 3:
                raise Unauthorized("the SASL PLAIN message is malformed")
            self._client.authenticate(parts[2])
        except Unauthorized as error:
            reason = f"{error.message}; the SASL password must be a jjq token"
            return {"error_code": Code.SASL_AUTHENTICATION_FAILED, "error_message": reason}
        self.established = True
        self.failed = False
        return {"error_message": None}


def _read_small(batch: produce.ProduceGroup, frames: deque[bytes]) -> bool:
    """Decode on the event loop. Returns False if the group must be read and written in a thread."""
    if sum(map(len, frames)) > _LOOP_BYTES:
        return False
    try:
        without_blocking(batch.read, frames)
    except (WouldBlock, produce.NoMemory):
        return False
    return batch.is_small


def _api_versions(request: Request) -> Reply:
    """A client that is too new gets the versions with an error, and asks again."""
    listed = [
        {"api_key": api.key, "min_version": api.min_version, "max_version": api.max_version} for api in APIS.values()
    ]
    return {"error_code": Code.UNSUPPORTED_VERSION if request.body is None else Code.NONE, "api_keys": listed}


def _finish(request: Request, reply: Reply) -> Code:
    """Give the store's failures a code that clients retry in this request. Returns the reply's first error."""
    failures = list(_failures(reply))
    for each in failures:
        if each["error_code"] == Code.KAFKA_STORAGE_ERROR:
            each["error_code"] = storage_error_in(request.api.name, request.version)
    return Code(failures[0]["error_code"]) if failures else Code.NONE


def _failures(reply: Reply) -> Iterator[Reply]:
    """The parts of a reply that have an error code."""
    if reply.get("error_code"):
        yield reply
    for value in reply.values():
        if type(value) is list and value and type(value[0]) is dict:
            for each in value:
                yield from _failures(each)
