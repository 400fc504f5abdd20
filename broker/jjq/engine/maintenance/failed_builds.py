"""Spaces out the background attempts to build a table's snapshots while they fail, since each may read the whole table."""

import time
from collections.abc import Hashable, Sequence
from typing import NamedTuple

from jjq.base.backoff import Backoff

_FIRST_DELAY_S = 20.0
_MAX_DELAY_S = 900.0


class _BuildFailure(NamedTuple):
    errors: Sequence[str]
    retry_at: float
    backoff: Backoff


class FailedBuilds:
    """The last failure of each build. A process keeps it between its runs of maintenance."""

    def __init__(self) -> None:
        self._failures: dict[Hashable, _BuildFailure] = {}

    def errors_if_postponed(self, build: Hashable) -> Sequence[str]:
        """The errors of the last attempt, if the next one is not due yet."""
        failure = self._failures.get(build)
        return failure.errors if failure is not None and time.monotonic() < failure.retry_at else ()

    def record(self, build: Hashable, errors: Sequence[str]) -> None:
        last_failure = self._failures.pop(build, None)
        if errors:
            backoff = Backoff(_FIRST_DELAY_S, _MAX_DELAY_S) if last_failure is None else last_failure.backoff
            self._failures[build] = _BuildFailure(errors, time.monotonic() + backoff.next(), backoff)
