"""The interface through which a writer passes its appends to live consumers."""

from typing import Protocol


class AppendObserver(Protocol):
    """Takes this process's appends to its live consumers. Writers call it under the partition lock."""

    def expect_append(self, uuid: str, end: int, index_size: int) -> bool:
        """Announce that the index, which ends at offset `end`, will grow. Returns whether to call `on_append`."""

    def on_append(self, uuid: str, entries: bytes, data: bytes) -> None:
        """These index entries have made the messages in `data` visible."""

    def on_missed_append(self) -> None:
        """The index may have grown by records that were not handed over."""
