"""The `on_data_loss` policies for reads: raise an error, or skip and log missing and damaged records."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.base.offset_ranges import behind
from jjq.errors import DamagedSegment, DataLoss, Hint, InvalidArgument
from jjq.model import Slice

ON_DATA_LOSS = ("error", "skip")
_log = logging.getLogger("jjq.topic")


class Plannable(Protocol):
    """The members of `Topic` that this module uses."""

    @property
    def name(self) -> str: ...
    def _plan(self, partition: int, start: int, end: int, *, skip_lost: bool = False) -> list[Slice]: ...
    def resolve(
        self, position: Any, *, end: bool = False, partitions: Sequence[int], closed: bool = False
    ) -> dict[int, int]: ...


def check_on_data_loss(value: object) -> str:
    if value not in ON_DATA_LOSS:
        raise InvalidArgument(f"on_data_loss must be 'error' or 'skip', not {short_repr(value)}")
    return str(value)


def skips_loss(value: object) -> bool:
    return check_on_data_loss(value) == "skip"


def resolve_skipping_loss(
    topic: Plannable, position: Any, *, end: bool = False, partitions: Sequence[int]
) -> dict[int, int]:
    """Like `Topic.resolve`, but ignores unreadable active files. Resolving an `end` logs them."""
    try:
        return topic.resolve(position, end=end, partitions=partitions)
    except DamagedSegment as error:
        if len(partitions) > 1:
            each = (resolve_skipping_loss(topic, position, end=end, partitions=[one]) for one in partitions)
            alone = {partition: offset for found in each for partition, offset in found.items()}
            intact = [partition for partition in partitions if end and _is_intact(topic, position, partition)]
            # Together again, so that they have whole commits.
            return alone | (topic.resolve(position, end=True, partitions=intact) if intact[1:] else {})
        found = topic.resolve(position, end=end, partitions=partitions, closed=True)
        if end:
            _log_skipped_tail(topic, partitions[0], found[partitions[0]], error)
        return found


def _is_intact(topic: Plannable, end: Any, partition: int) -> bool:
    try:
        topic.resolve(end, end=True, partitions=[partition])
    except DamagedSegment:
        return False
    return True


def plan_or_raise(topic: Plannable, partition: int, start: int, end: int) -> list[Slice]:
    """Like `Topic.plan`, but DataLoss explains how to read the remaining records."""
    slices, lost = plan_before_loss(topic, partition, start, end)
    if lost is not None:
        raise lost
    return slices


def plan_before_loss(topic: Plannable, partition: int, start: int, end: int) -> tuple[list[Slice], DataLoss | None]:
    """Plans up to the first gap. Also returns the error for that gap, if there is one."""
    try:
        return topic._plan(partition, start, end), None
    except DataLoss as error:
        first = error.details["asked"]
        resume = error.details["earliest"]
        how = ["read from 'earliest'", "use --start earliest", "use start=earliest"]
        if topic.resolve("earliest", partitions=[partition])[partition] < resume:  # records remain before the gap
            how = [f"read up to {first} or from {resume} on"] * 3
        hint = Hint(
            f"{how[0]}, or pass on_data_loss='skip'",
            f"{how[1]}, or add --on-data-loss skip",
            f"{how[2]}, or add on_data_loss=skip",
        )
        lost = DataLoss(error.message, **error.details | {"hint": hint})
        return plan_before_loss(topic, partition, start, first)[0], lost


def plan_skipping_loss(topic: Plannable, partition: int, start: int, end: int) -> list[Slice]:
    """Plans the remaining records and logs each gap."""
    try:
        slices = topic._plan(partition, start, end, skip_lost=True)
    except DamagedSegment as error:  # the active file disappeared after the end was resolved
        closed = topic.resolve("latest", end=True, partitions=[partition], closed=True)[partition]
        if closed >= end:
            raise
        _log_skipped_tail(topic, partition, max(start, closed), error)
        return plan_skipping_loss(topic, partition, start, closed)
    at = start
    for first, last in [*((each.start, each.end) for each in slices), (end, end)]:
        if first > at:
            _log_skipped(topic, partition, at, first, "they are gone")
        at = last
    return slices


def read_skipping_loss(
    topic: Plannable,
    slices: Sequence[Slice],
    read: Callable[[Sequence[Slice]], Iterator[pa.RecordBatch]],
    can_recover: Callable[[], bool] = lambda: False,
) -> Iterator[pa.RecordBatch]:
    """Reads slices, skipping and logging unreadable ranges. A damaged index skips the rest of its segment.

    If the caller `can_recover` lost records from elsewhere, they raise DataLoss instead of being skipped.
    """
    left = list(slices)
    while left:
        try:
            for batch in read(left):
                left = behind(left, batch.num_rows)
                yield batch
            return
        except (DamagedSegment, DataLoss) as error:
            here = left[0]
            if isinstance(error, DataLoss):
                if can_recover():
                    raise
                stop = error.earliest
            else:
                lost = error.details.get("lost")
                stop = min(here.end, int(lost[1])) if lost is not None and lost[1] > here.start else here.end
            if stop <= here.start:  # the offsets were reused in a new lineage
                raise
            _log_skipped(topic, here.partition, here.start, stop, str(error))
            left = [
                each if each.partition != here.partition else each.part(max(each.start, stop), each.end)
                for each in left
                if each.partition != here.partition or each.end > stop
            ]


def _log_skipped_tail(topic: Plannable, partition: int, start: int, why: DamagedSegment) -> None:
    _log.warning("skipped offsets %d and up of partition %d of topic %r: %s", start, partition, topic.name, why)


def _log_skipped(topic: Plannable, partition: int, start: int, end: int, why: str) -> None:
    _log.warning("skipped offsets %d to %d of partition %d of topic %r: %s", start, end - 1, partition, topic.name, why)
