"""The `on_data_loss` policies for reads: raise an error, or skip and log missing and damaged records."""

import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.base.offset_ranges import ranges_after
from jjq.errors import DamagedSegment, DataLoss, Hint, InvalidArgument
from jjq.model import Slice

ON_DATA_LOSS = ("error", "skip")
_log = logging.getLogger("jjq.topic")


class PlannableTopic(Protocol):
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
    topic: PlannableTopic, position: Any, *, end: bool = False, partitions: Sequence[int]
) -> dict[int, int]:
    """Resolves a position to an offset in each partition, ignoring any active segment that is damaged.

    If the position is an `end`, the skipped offsets are logged.
    """
    try:
        return topic.resolve(position, end=end, partitions=partitions)
    except DamagedSegment as error:
        if len(partitions) > 1:
            return _resolve_separately(topic, position, end, partitions)
        offsets = topic.resolve(position, end=end, partitions=partitions, closed=True)
        if end:
            _log_skipped_tail(topic, partitions[0], offsets[partitions[0]], error)
        return offsets


def _resolve_separately(topic: PlannableTopic, position: Any, end: bool, partitions: Sequence[int]) -> dict[int, int]:
    """Resolves a position in one partition at a time, so that a damaged one does not affect the others."""
    offsets: dict[int, int] = {}
    for partition in partitions:
        offsets |= resolve_skipping_loss(topic, position, end=end, partitions=[partition])
    if end:
        intact_partitions = [partition for partition in partitions if _is_intact(topic, position, partition)]
        if len(intact_partitions) > 1:  # resolve these again at one moment, so that no commit is seen in part
            offsets |= topic.resolve(position, end=True, partitions=intact_partitions)
    return offsets


def _is_intact(topic: PlannableTopic, end: Any, partition: int) -> bool:
    try:
        topic.resolve(end, end=True, partitions=[partition])
    except DamagedSegment:
        return False
    return True


def plan_or_raise(topic: PlannableTopic, partition: int, start: int, end: int) -> list[Slice]:
    """Like `Topic.plan`, but DataLoss explains how to read the remaining records."""
    slices, loss = plan_before_loss(topic, partition, start, end)
    if loss is not None:
        raise loss
    return slices


def plan_before_loss(
    topic: PlannableTopic, partition: int, start: int, end: int
) -> tuple[list[Slice], DataLoss | None]:
    """Plans up to the first gap. Also returns the error for that gap, if there is one."""
    try:
        return topic._plan(partition, start, end), None
    except DataLoss as error:
        gap_start = error.details["asked"]
        gap_end = error.details["earliest"]
        earliest = topic.resolve("earliest", partitions=[partition])[partition]
        if earliest < gap_end:  # records remain before the gap
            advice = cli_advice = http_advice = f"read up to {gap_start} or from {gap_end} on"
        else:
            advice = "read from 'earliest'"
            cli_advice = "use --start earliest"
            http_advice = "use start=earliest"
        hint = Hint(
            f"{advice}, or pass on_data_loss='skip'",
            cli=f"{cli_advice}, or add --on-data-loss skip",
            http=f"{http_advice}, or add on_data_loss=skip",
        )
        loss = DataLoss(error.message, **error.details | {"hint": hint})
        slices, _ = plan_before_loss(topic, partition, start, gap_start)
        return slices, loss


def plan_skipping_loss(topic: PlannableTopic, partition: int, start: int, end: int) -> list[Slice]:
    """Plans the remaining records and logs each gap."""
    try:
        slices = topic._plan(partition, start, end, skip_lost=True)
    except DamagedSegment as error:  # the active file disappeared after the end was resolved
        closed_end = topic.resolve("latest", end=True, partitions=[partition], closed=True)[partition]
        if closed_end >= end:
            raise
        _log_skipped_tail(topic, partition, max(start, closed_end), error)
        return plan_skipping_loss(topic, partition, start, closed_end)
    next_offset = start
    for log_slice in slices:
        if log_slice.start > next_offset:
            _log_skipped(topic, partition, next_offset, log_slice.start, "they are gone")
        next_offset = log_slice.end
    if end > next_offset:
        _log_skipped(topic, partition, next_offset, end, "they are gone")
    return slices


def read_skipping_loss(
    topic: PlannableTopic,
    slices: Sequence[Slice],
    read: Callable[[Sequence[Slice]], Iterator[pa.RecordBatch]],
    can_recover: Callable[[], bool] = lambda: False,
) -> Iterator[pa.RecordBatch]:
    """Reads slices, skipping and logging unreadable ranges. A damaged index skips the rest of its segment.

    If the caller `can_recover` lost records from elsewhere, they raise DataLoss instead of being skipped.
    """
    unread_slices = list(slices)
    while unread_slices:
        try:
            for batch in read(unread_slices):
                unread_slices = ranges_after(unread_slices, batch.num_rows)
                yield batch
            return
        except (DamagedSegment, DataLoss) as error:
            failed_slice = unread_slices[0]
            if isinstance(error, DataLoss):
                if can_recover():
                    raise
                resume_offset = error.earliest
            else:
                resume_offset = _end_of_damage(error, failed_slice)
            if resume_offset <= failed_slice.start:  # the offsets were reused in a new lineage
                raise
            _log_skipped(topic, failed_slice.partition, failed_slice.start, resume_offset, str(error))
            unread_slices = _skip_to(unread_slices, failed_slice.partition, resume_offset)


def _end_of_damage(error: DamagedSegment, damaged_slice: Slice) -> int:
    """Returns the offset at which to resume in a damaged slice. That is its end if the error gives no better one."""
    lost_range = error.details.get("lost")
    if lost_range is None:
        return damaged_slice.end
    lost_end = int(lost_range[1])
    return min(damaged_slice.end, lost_end) if lost_end > damaged_slice.start else damaged_slice.end


def _skip_to(slices: Sequence[Slice], partition: int, offset: int) -> list[Slice]:
    """Returns the slices without the records before `offset` in one partition."""
    remaining_slices = []
    for log_slice in slices:
        if log_slice.partition != partition:
            remaining_slices.append(log_slice)
        elif log_slice.end > offset:
            remaining_slices.append(log_slice.part(max(log_slice.start, offset), log_slice.end))
    return remaining_slices


def _log_skipped_tail(topic: PlannableTopic, partition: int, start: int, error: DamagedSegment) -> None:
    _log.warning("skipped offsets %d and up of partition %d of topic %r: %s", start, partition, topic.name, error)


def _log_skipped(topic: PlannableTopic, partition: int, start: int, end: int, reason: str) -> None:
    _log.warning(
        "skipped offsets %d to %d of partition %d of topic %r: %s", start, end - 1, partition, topic.name, reason
    )
