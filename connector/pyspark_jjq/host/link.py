"""The messages between Link.java and a child. Every request gets exactly one reply.

A message is a number of parts, the length of each, and their bytes. The first part is JSON. The others are attachments,
which hold pickles or Arrow IPC.
"""

import contextlib
import json
import pickle
import socket
import struct
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from pyspark_jjq.errors import describe_error

_SOCKET_BYTES = 4 << 20  # the kernel may allow less


class Message(NamedTuple):
    value: Any = None
    attachments: Sequence[Any] = ()

    def load(self, index: int) -> Any:
        """Unpickle an attachment. An empty one stands for None."""
        attachment = self.attachments[index]
        return pickle.loads(attachment) if len(attachment) else None  # noqa: S301 - from our own children


class LinkClosedError(BaseException):
    """The JVM has closed the link, so nobody waits for the result."""


class Link:
    def __init__(self, connection: socket.socket) -> None:
        with contextlib.suppress(OSError):
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BYTES)
        self._connection = connection
        self._owes_reply = False

    def serve(self, answer: Callable[[Message], Message]) -> None:
        """Answer requests until the link closes."""
        with contextlib.suppress(LinkClosedError):
            while True:
                request = self.receive()
                try:
                    reply = answer(request)
                except Exception as error:  # noqa: BLE001 - the JVM raises it
                    self._send({"error": describe_error(error).encode(errors="replace").decode()}, ())
                else:
                    self.reply(reply)

    def receive(self) -> Message:
        (count,) = struct.unpack(">i", self._read(4))
        text, *attachments = map(self._read, struct.unpack(f">{count}i", self._read(4 * count)))
        self._owes_reply = True
        return Message(json.loads(text.to_pybytes()), attachments)

    def reply(self, message: Message) -> None:
        """Answer the last request. If that has its reply, wait for the next one and answer that."""
        self._send({"result": message.value}, message.attachments)

    def ask_for_job(self, attachments: Sequence[Any]) -> Message:
        """Put off the reply to the last request until the JVM has run a Spark job. Return the job's outcome."""
        self._send({"job": True}, attachments)
        return self.receive()

    def _send(self, value: Any, attachments: Sequence[Any]) -> None:
        """Send a reply. Each request gets exactly one, so first wait for a request if the last has been answered."""
        text = json.dumps(value).encode()
        # The header has the number of parts, and then the length of the JSON and of each attachment.
        lengths = struct.pack(f">{2 + len(attachments)}i", 1 + len(attachments), len(text), *map(len, attachments))
        if not self._owes_reply:
            self.receive()
        self._owes_reply = False
        try:
            for chunk in (lengths + text, *filter(len, attachments)):
                self._connection.sendall(chunk)
        except OSError:
            raise LinkClosedError from None

    def _read(self, size: int) -> pa.Buffer:
        """Read exactly `size` bytes. Arrow's allocator aligns them, so rows need no copy."""
        buffer = pa.allocate_buffer(size)
        free_space = memoryview(buffer)
        with contextlib.suppress(OSError):
            while free_space and (count := self._connection.recv_into(free_space, len(free_space), socket.MSG_WAITALL)):
                free_space = free_space[count:]
        if free_space:
            raise LinkClosedError
        return buffer
