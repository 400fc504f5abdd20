"""The bounded send queue of one event stream."""

import asyncio
from collections import deque
from typing import Any

_WRITE_BYTES = 128 << 10  # per write


class Outbox:
    def __init__(self, byte_limit: int) -> None:
        self._byte_limit = byte_limit
        self._queued_chunks: deque[bytes] = deque()
        self.size = 0
        self.ready = asyncio.Event()  # wakes the sending task
        self.end_reason: dict[str, Any] | None = None  # the reason, once the stream is ending

    def put(self, data: bytes) -> bool:
        """Queue data, or return False if it does not fit. An empty queue accepts any size."""
        if self.size and self.size + len(data) > self._byte_limit:
            return False
        self._queued_chunks.append(data)
        self.size += len(data)
        self.ready.set()
        return True

    def finish(self, reason: dict[str, Any]) -> None:
        """End the stream after the queued data."""
        if self.end_reason is None:
            self.end_reason = reason
            self.ready.set()

    def take(self) -> bytes:
        """Return the data for the next write, which may be empty."""
        chunks = []
        size = 0
        while self._queued_chunks and size < _WRITE_BYTES:
            chunks.append(self._queued_chunks.popleft())
            size += len(chunks[-1])
        self.size -= size
        if not self._queued_chunks and self.end_reason is None:
            self.ready.clear()
        return b"".join(chunks)
