"""Finds what a trim removes: the records before an offset in each partition, and older backdated rows after it.

A trim to a time thus removes exactly the rows that a read up to that time returns.
"""

import contextlib
import json
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from jjq.base.checks import counted
from jjq.base.clock import format_iso
from jjq.base.error_causes import is_out_of_space
from jjq.errors import Hint, InvalidArgument, JjqError, StoreError
from jjq.model import TopicRow
from jjq.scans.backdated import count_older_rows_by_partition, times_of
from jjq.scans.source import TableSource
from jjq.start import ReadPosition


class TrimPlan(NamedTuple):
    offsets: Mapping[int, int]  # the first to keep, by partition
    times: Mapping[int, str]  # the trim's time, for each partition that has older rows after that offset
    backdated_count: int  # the number of those rows

    @property
    def position(self) -> ReadPosition:
        """The same position in a form that later appends and the passing of time do not move."""
        return {**self.offsets, **self.times}


def plan_trim(topic: TableSource, before: ReadPosition) -> TrimPlan:
    """Raises OffsetOutOfRange, and InvalidArgument if the topic cannot be trimmed."""
    check_may_trim(topic.row)
    # A relative time is evaluated once, so that the offsets and the backdated rows belong to the same instant.
    times = {partition: format_iso(time_us) for partition, time_us in times_of(topic, before).items()}
    if times:
        before = {**before, **times} if isinstance(before, Mapping) else times
    offsets = topic.resolve(before)
    older_counts = count_older_rows_by_partition(topic, before, offsets)
    return TrimPlan(offsets, {partition: times[partition] for partition in older_counts}, sum(older_counts.values()))


def delete_backdated(topic: TableSource, plan: TrimPlan) -> None:
    """Runs the correction that precedes a trim.

    On a full disk, the other records go first. The correction needs room, and its replaced topic would keep theirs.
    """
    if not topic._log.is_short_of_space():
        try:
            with _explaining_refusal(topic.name, plan):
                topic._log.delete_backdated(topic, plan.times)
        except StoreError as error:
            if not is_out_of_space(error):
                raise
        else:
            return
    topic._log.trim(topic, plan.offsets)
    with _explaining_rest(topic.name, plan):
        topic._log.delete_backdated(topic, plan.times)


@contextlib.contextmanager
def _explaining_rest(name: str, plan: TrimPlan) -> Iterator[None]:
    try:
        yield
    except JjqError as error:
        if error.outcome is not None:
            raise
        raise type(error)(
            f"topic {name!r} was trimmed, except for {counted(plan.backdated_count, 'row')} after newer records; repeat "
            f"the trim when this is resolved: {error.message}",
            **{key: value for key, value in error.details.items() if key != "hint"},
        ) from error


@contextlib.contextmanager
def _explaining_refusal(name: str, plan: TrimPlan) -> Iterator[None]:
    """Adds to an error of the block why the trim needed a correction, and how to trim without one."""
    try:
        yield
    except JjqError as error:
        if error.outcome is not None:
            raise
        offsets = {str(partition): offset for partition, offset in plan.offsets.items()}
        cause = error.details.get("hint", {})
        advice = "to trim only the other records, give these offsets instead of the time: "
        offset_texts = {
            "python": str(dict(plan.offsets)),
            "cli": ",".join(f"{partition}={offset}" for partition, offset in offsets.items()),
            "http": json.dumps(offsets),
        }
        hints = (
            "; ".join(filter(None, [cause.get(interface, cause.get("python")), advice + text]))
            for interface, text in offset_texts.items()
        )
        reason = error.message.removesuffix(f"; {cause.get('python')}")
        raise type(error)(
            f"topic {name!r} was not trimmed, because it has {counted(plan.backdated_count, 'row')} from before that "
            f"time after newer records, which only a correction can delete: {reason}",
            **error.details | {"hint": Hint(*hints), "offsets": offsets},
        ) from error


def check_may_trim(topic: TopicRow) -> None:
    config = topic.settings
    if config.key or config.cleanup_policy == "compact" or topic.has_bases:
        reason = "has a key" if config.key else "is or was compacted"
        raise InvalidArgument(
            f"topic {topic.name!r} {reason}, so trimming it would lose the keys that have not changed since; "
            "delete single keys, give the topic a history, or empty it, which deletes every row"
        )
