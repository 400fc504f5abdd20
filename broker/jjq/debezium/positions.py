"""Where an event is in its database's log, which shows whether Debezium is repeating it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

_BINLOG_FILE = re.compile(r"\.([0-9]{1,10})$")


class Position(NamedTuple):
    number: int
    time_ms: int | None = None

    @classmethod
    def of(cls, source: Mapping[str, Any]) -> Position | None:
        """From PostgreSQL's LSN, or from the binlog file and offset of MySQL and MariaDB."""
        lsn, offset, time = (each if type(each) is int else None for each in map(source.get, ("lsn", "pos", "ts_ms")))
        if lsn is not None:
            return cls(lsn, time)
        file = _BINLOG_FILE.search(str(source.get("file")))
        return cls((int(file[1]) << 40) + offset, time) if file and offset is not None else None


def precedes(first: Position | None, second: Position | None) -> bool:
    """A lower number with a later time is from a new server, whose log starts again."""
    if first is None or second is None or first.number >= second.number:
        return False
    return first.time_ms is None or second.time_ms is None or first.time_ms <= second.time_ms
