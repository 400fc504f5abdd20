"""The records that a topic had at a past time, for TIMESTAMP AS OF on a table whose rows are records."""

import logging

from jjq.base.clock import MINUTE_US, format_iso
from jjq.errors import DataLoss, Hint, InvalidArgument
from jjq.scans import history
from jjq.scans.source import TableSource
from jjq.start import At

_log = logging.getLogger("jjq.topic")


def end_offsets_as_of(topic: TableSource, time_us: int, *, with_base: bool = False, skip: bool = False) -> list[int]:
    """Returns the end offset that each partition had at `time_us`, inclusive.

    With producer timestamps, the caller must also filter the records by timestamp. Raises DataLoss if records have been
    removed since, or logs a warning with `skip`. The caller must fetch the start offsets before this call, so that a
    concurrent removal is noticed. Set `with_base` if the read includes the rows of base snapshots.
    """
    state = topic.past_state(time_us + 1)
    history.check_replaced(topic, [At(time_us + 1)])
    base_snapshots = topic._base_snapshots() if with_base else {}
    for snapshot in base_snapshots.values():
        if time_us < snapshot.max_ts:
            raise history.before_base_error(topic, snapshot, snapshot.start)
    if not base_snapshots and state.removed_at is not None and time_us < state.removed_at:
        loss = _records_removed_error(topic, time_us, state.removed_at)
        if not skip:
            raise loss
        _log.warning("%s", loss.message)
    if state.thinned_until is not None and time_us < state.thinned_until and time_us % MINUTE_US:
        raise InvalidArgument(
            f"topic {topic.name!r} has had many commits since {format_iso(time_us)}, and before {format_iso(state.thinned_until)} it "
            f"can be read only as of a whole minute; use a time such as {format_iso(time_us - time_us % MINUTE_US)}"
        )
    return state.ends


def _records_removed_error(topic: TableSource, time_us: int, removed_at: int) -> DataLoss:
    most_trimmed = max(topic.offsets(), key=lambda offsets: offsets.start)
    return DataLoss(
        f"topic {topic.name!r} cannot be read as it was at {format_iso(time_us)}, because its oldest records were removed at "
        f"{format_iso(removed_at)}",
        hint=Hint(
            "use a later time",
            http="use a later time, or add on_data_loss=skip to get only the rows that remain",
            spark="use a later time, or set the option failOnDataLoss to false to get only the rows that remain",
        ),
        topic=topic.name,
        partition=most_trimmed.partition,
        asked=0,
        earliest=most_trimmed.start,
        lost=most_trimmed.start,
    )
