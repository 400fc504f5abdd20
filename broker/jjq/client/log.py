"""Appends through a broker, over reusable DoPut streams that acknowledge each batch."""

import contextlib
import random
import threading
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

import pyarrow as pa
from pyarrow import flight

from jjq import wire
from jjq.client.brokers import BrokerLink, leak
from jjq.client.connection import Connection
from jjq.client.greenlets import call_blocking
from jjq.columns.schema import RAW_PUSHED_SCHEMA
from jjq.errors import JjqError
from jjq.format.codec import compact_slice
from jjq.format.requests import Append, MorePartitions, as_batch, keys_of

# An open stream occupies a broker thread, and opening one costs about as much as an append.
_IDLE_S = 1.0

type StreamKey = tuple[str, int, str]  # topic ID, schema version and topic name
_ROWS_STREAM_KEY: StreamKey = "", 0, ""  # a stream of rows serves all topics


class _PutStream:
    """One DoPut stream; for one thread at a time."""

    def __init__(
        self, connection: Connection, client: BrokerLink, key: StreamKey, schema: pa.Schema, command: bytes
    ) -> None:
        self.client = client
        self.key = key
        self._call_link = client.link_for_push(self, connection.hello_options)
        descriptor = flight.FlightDescriptor.for_command(command)
        call_blocking(self._open, descriptor, schema, connection.options(), cleanup=self.close)
        self.used_at = 0.0

    def _open(self, *arguments: Any) -> None:
        self._writer, self._reader = self._call_link.do_put(*arguments)

    def send(self, batch: pa.RecordBatch | None, metadata: bytes) -> dict[str, Any]:
        """Sends one append and returns the reply. Any exception ends the stream, even an interrupt; see `put_stream`."""
        return wire.unpack_answer(call_blocking(self._exchange, batch, metadata, cleanup=self.close).to_pybytes())

    def _exchange(self, batch: pa.RecordBatch | None, metadata: bytes) -> pa.Buffer:
        try:
            if batch is None:
                self._writer.write_metadata(metadata)
            else:
                self._writer.write_with_metadata(batch, metadata)
            reply = self._reader.read()
        except flight.FlightError, pa.ArrowException, OSError:
            self._writer.close()  # raises the broker's error, if there is one
            raise
        if reply is None:
            self._writer.close()
            raise flight.FlightUnavailableError("the broker ended the stream")
        return reply

    def close(self) -> None:
        """Closes the stream, and waits for the broker to end it too."""
        with contextlib.suppress(flight.FlightError, pa.ArrowException, OSError):
            if hasattr(self, "_writer"):
                self._writer.close()
        self._call_link.push_calls.discard(self)
        self._call_link.consumer_calls.discard(self)

    def __del__(self) -> None:
        if hasattr(self, "_writer"):
            self.close()  # Arrow's destructor would print a warning if the broker has gone


class AppendStreams:
    """A connection's pool of append streams."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._mutex = threading.Lock()
        self._idle_streams: list[_PutStream] = []
        self._min_end_offsets: dict[tuple[str, int], int] = {}  # a lower bound of each partition's end
        # The producer ID, by which a restarted or different broker recognises resent appends.
        self._producer = bytes(random.SystemRandom().randint(1, 255) for _ in range(6))
        connection.idle_callbacks.append(self.close_idle)
        connection.fork_callbacks.append(self._after_fork)

    def append_rows(self, entries: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Sends a message of rows, and returns the reply for each topic."""
        return list(self._exchange(_ROWS_STREAM_KEY, None, {"topics": entries})["topics"])

    def append_batch(
        self, topic_id: str, name: str, requests: Sequence[tuple[int, Append]], partition_count: int
    ) -> None:
        """Sends requests of one schema version, for different partitions, as one batch. See `Appender.append`."""
        first_request = requests[0][1]
        metadata: dict[str, Any] = {
            "parts": [[number, request.rows] for number, request in requests],
            "among": partition_count,
        }
        if first_request.stamps is not None:
            metadata["stamps"] = [*(request.stamps or ()) for _, request in requests]
        # A single broker searches each partition for the rows of a resent batch. A cluster keeps receipts instead.
        if len(requests) == 1 or not self._connection.brokers.clustered:
            metadata["since"] = [self.min_end_offset(topic_id, partition) for partition, _ in requests]
        batch, *other_batches = (as_batch(request) for _, request in requests)
        if other_batches:
            schema = batch.schema
            batch = pa.concat_batches(
                [batch, *(rows if rows.schema == schema else rows.cast(schema) for rows in other_batches)]
            )
        else:
            # A single request is sent in the simpler form, with one partition and one search offset instead of lists.
            batch, metadata["partition"], metadata["since"] = (
                compact_slice(batch),
                metadata.pop("parts")[0][0],
                metadata["since"][0],
            )
        reply = self._exchange((topic_id, first_request.version, name), batch, metadata)
        if (error := self.apply_reply(topic_id, requests, reply)) is not None:
            raise error

    def apply_reply(
        self, topic_id: str, requests: Sequence[tuple[int, Append]], reply: dict[str, Any]
    ) -> JjqError | MorePartitions | None:
        """Copies the results in a reply to a topic's requests. Returns the reply's error, if it has one."""
        # `_send` has already raised every error of the whole reply, except that the topic has gained partitions.
        if "error" in reply:
            return MorePartitions()
        failure = wire.unpack_error(reply["failure"]) if "failure" in reply else None
        results = reply.get("parts") or [(reply["start"], reply["timestamp"])]
        for (partition, request), (offset, timestamp) in zip(requests, results, strict=True):
            request.offset, request.timestamp = offset, timestamp if request.stamps is None else request.stamps[0]
            if offset > self._min_end_offsets.get((topic_id, partition), -1):
                self._min_end_offsets[topic_id, partition] = offset
            if partition in reply.get("failed", ()):
                request.error = failure
        return failure

    def _exchange(self, key: StreamKey, batch: pa.RecordBatch | None, metadata: dict[str, Any]) -> dict[str, Any]:
        with self._connection.next_request_number() as number:

            def act(client: BrokerLink, repeated: bool) -> dict[str, Any]:
                return self._send(client, key, batch, wire.encode(number.retry_fields(client, repeated) | metadata))

            return self._connection.call_with_retries(act, read_only=False)

    def append_value(self, key: StreamKey, partition: int, request: Append) -> None:
        """Appends one plain value, and sets the request's offset and timestamp.

        The first attempt uses a compact encoding. A retry is sent as an Arrow batch, with the retry fields.
        """
        search_offset = self.min_end_offset(key[0], partition)
        partition_count = request.partition_count
        with self._connection.next_request_number() as number:

            def act(client: BrokerLink, repeated: bool) -> dict[str, Any]:
                fields = number.retry_fields(client, repeated)
                # The compact encoding has no field for the numbers of lost replies.
                if not repeated and "lost" not in fields:
                    message = wire.OneValue(
                        partition, partition_count, number.id, number.done, request.values[0], *keys_of(request)
                    )
                    return self._send(client, key, None, message.pack())
                metadata = {"partition": partition, "among": partition_count, "since": search_offset, **fields}
                return self._send(client, key, as_batch(request), wire.encode(metadata))

            if error := self.apply_reply(
                key[0], [(partition, request)], self._connection.call_with_retries(act, read_only=False)
            ):
                raise error

    def _send(
        self, client: BrokerLink, key: StreamKey, batch: pa.RecordBatch | None, metadata: bytes
    ) -> dict[str, Any]:
        """Sends one append on an idle or new stream, and returns the reply."""
        stream = self._take_stream(client, key)
        if stream is None:
            command: dict[str, Any] = {"rows": True} if key is _ROWS_STREAM_KEY else {"append": key[0], "name": key[2]}
            command |= {"session": client.session, "producer": self._producer}
            schema = RAW_PUSHED_SCHEMA if batch is None else batch.schema
            stream = _PutStream(self._connection, client, key, schema, wire.encode_request(command))
        reply = stream.send(batch, metadata)
        self._return_stream(stream)
        error = reply.get("error")
        if error is not None and error["code"] != wire.MORE_PARTITIONS:
            # Raise a Flight error, so that `call_with_retries` handles it. Only that method knows whether an earlier
            # attempt's reply was lost.
            raise flight.FlightServerError(error["code"], extra_info=wire.encode(error))
        return reply

    def min_end_offset(self, topic_id: str, partition: int) -> int:
        """A lower bound of the next append's offset, where the broker starts searching for a duplicate."""
        end_offset = self._min_end_offsets.get((topic_id, partition))
        if end_offset is None:
            for offsets in self._connection.ask("offsets", topic_id=topic_id):
                self._min_end_offsets.setdefault((topic_id, offsets[0]), offsets[2])
            end_offset = self._min_end_offsets.setdefault((topic_id, partition), 0)
        return end_offset

    def _take_stream(self, client: BrokerLink, key: StreamKey) -> _PutStream | None:
        with self._mutex:
            for i in range(len(self._idle_streams) - 1, -1, -1):
                if self._idle_streams[i].client is client and self._idle_streams[i].key == key:
                    return self._idle_streams.pop(i)
        return None

    def _return_stream(self, stream: _PutStream) -> None:
        stream.used_at = time.monotonic()
        with self._mutex:
            self._idle_streams.append(stream)

    def close_idle(self, idle_s: float = _IDLE_S) -> None:
        """Closes the streams that have been idle for `idle_s`."""
        cutoff = time.monotonic() - idle_s
        with self._mutex:
            expired_streams = [stream for stream in self._idle_streams if stream.used_at <= cutoff]
            self._idle_streams = [stream for stream in self._idle_streams if stream.used_at > cutoff]
        for stream in expired_streams:
            call_blocking(stream.close)

    def close(self) -> None:
        self.close_idle(idle_s=-1.0)

    def _after_fork(self) -> None:
        self._mutex = threading.Lock()
        idle_streams = self._idle_streams
        self._idle_streams = []
        leak(idle_streams)


class RemoteAppender(NamedTuple):
    """The remote `ValueAppender` of one partition."""

    streams: AppendStreams
    topic_id: str
    name: str
    partition: int

    def append_value(
        self, version: int, value: bytes, partition_count: int, key: bytes | None, *_: object
    ) -> tuple[int, int]:
        request = Append(version, [key], [value], partition_count=partition_count)
        self.streams.append_value((self.topic_id, version, self.name), self.partition, request)
        return request.offset, request.timestamp
