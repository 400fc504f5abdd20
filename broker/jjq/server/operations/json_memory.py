"""Estimates and limits the memory that bodies take once they are split into records and parsed.

Each JSON value becomes a Python object, so the number of values matters more than the size of the text. They are counted
by their punctuation. Punctuation within strings counts too, which only makes a request wait its turn sooner.
"""

import asyncio

# These are the peaks of the slowest conversions, rounded up.
_TEXT_COPIES = 8  # a single emoji makes Python store four bytes for each character
_BYTES_BY_PUNCTUATION = {b",": 200, b":": 50, b"[": 120, b"{": 200}
_RECORD_BYTES = 250
_CELL_BYTES = 16  # also for a column that a row leaves out


class ParsingBudget:
    """Admits bodies to parsing in turn, while those already admitted are within the limit. Used from the event loop.

    It is apart from `RequestMemory`, because a body that waits here waits for the broker, and never for a slow client.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()
        self.used_bytes = 0
        self.waiting_count = 0

    async def acquire(self, size: int) -> None:
        self.waiting_count += 1
        try:
            async with self._queue:
                while self.used_bytes > self._limit:
                    self._released.clear()
                    await self._released.wait()
                self.used_bytes += size
        finally:
            self.waiting_count -= 1

    def release(self, size: int) -> None:
        self.used_bytes -= size
        self._released.set()


def splitting_bytes(data: bytes) -> int:
    """Return the memory for making a record of each line."""
    return _RECORD_BYTES * data.count(b"\n")


def parsing_bytes(data: bytes, column_count: int = 0) -> int:
    """Return the memory for parsing JSON, of which each object may be a row with `column_count` columns."""
    value_bytes = sum(size * data.count(punctuation) for punctuation, size in _BYTES_BY_PUNCTUATION.items())
    cell_bytes = _CELL_BYTES * column_count * data.count(b"{")
    return _TEXT_COPIES * len(data) + value_bytes + cell_bytes
