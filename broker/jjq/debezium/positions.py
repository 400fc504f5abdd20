"""Where an event is in its database's log, which shows whether Debezium is repeating it."""

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

_BINLOG_FILE = re.compile(r"\.([0-9]{1,10})$")


class ChangePosition(NamedTuple):
    number: int
    time_ms: int | None = None  # of the change in the database
    sent_ms: int | None = None  # when Debezium processed it, which is later for a repeat

    @classmethod
    def of(cls, source: Mapping[str, Any], sent_ms: int | None) -> ChangePosition | None:
        """Read the position from PostgreSQL's LSN, or from the binlog file and offset of MySQL and MariaDB."""
        lsn, offset, time = (
            value if type(value) is int else None for value in map(source.get, ("lsn", "pos", "ts_ms"))
        )
        if lsn is not None:
            return cls(lsn, time, sent_ms)
        file = _BINLOG_FILE.search(str(source.get("file")))
        return cls((int(file[1]) << 40) + offset, time, sent_ms) if file and offset is not None else None


def precedes(first: ChangePosition | None, second: ChangePosition | None) -> bool:
    """Return whether `first` is earlier in the database's log than `second`.

    Log positions restart when the database moves to a new server. They therefore decide only if the times of the
    changes, and the times at which Debezium sent them, do not contradict them.
    """
    if first is None or second is None:
        return False
    was_sent_earlier = _is_earlier(first.sent_ms, second.sent_ms)
    if first.number < second.number:
        return was_sent_earlier or not _is_earlier(second.time_ms, first.time_ms)
    return was_sent_earlier and _is_earlier(first.time_ms, second.time_ms)


def log_order(positions: Sequence[ChangePosition]) -> list[int]:
    """Return the indices of the positions in log order.

    Log positions restart when the database moves to a new server. If a position is lower than the one sent before it,
    and its times do not show a repeat, it and all later positions sort after those of the old server.
    """
    sort_keys: list[tuple[int, int, int]] = []
    server = 0
    last_position = None
    for index, position in sorted(enumerate(positions), key=lambda pair: (pair[1].sent_ms or 0, pair[1].number)):
        if (
            last_position is not None
            and position.number < last_position.number
            and not precedes(position, last_position)
        ):
            server += 1
        sort_keys.append((server, position.number, index))
        last_position = position
    return [index for _, _, index in sorted(sort_keys)]


def _is_earlier(first: int | None, second: int | None) -> bool:
    return first is not None and second is not None and first < second
