"""`jjq.model.PositionRange`, defined here because errors carry it and `jjq.model` imports the errors."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PositionRange:
    """The offsets `[start, end)` of records in one partition, and the first record's timestamp.

    A `start` of -1 means that `end - start` records were dropped; see `when_full`.
    """

    partition: int
    start: int
    end: int
    timestamp: int | None
