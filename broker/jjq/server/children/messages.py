"""The lines of JSON between a broker and a child.

The broker writes one `ChildSetup` to the child's standard input, and then a `DutyAssignment` every second.
The child answers each of those with a `ChildReport` on its standard output. Its log goes to its standard error.
The end of its input stops it.
"""

import json
from collections.abc import Mapping, Sequence
from typing import NamedTuple

STOP_S = 1.0  # after this, a stopping child exits without cleanup, which loses nothing


class ChildSetup(NamedTuple):
    """The broker's settings that apply to a child. They are not arguments, because `store` may have a password."""

    store: str
    auto_create: bool
    default_partitions: int
    hot_bytes: int
    maintenance: bool
    pipes: bool
    log_level: str


class DutyAssignment(NamedTuple):
    """The duties to run. Of the pipes among them, a child runs only those that its broker owns in the cluster."""

    duties: Sequence[str]
    broker_id: str | None
    pipe_runners: Sequence[str]
    cache_share: float  # the child's fraction of the broker's budgets for memory and disk


class ChildReport(NamedTuple):
    """The duties that a child now runs, the time that each took since its last report, and its `activity.totals()`."""

    duties: Sequence[str]
    seconds: Mapping[str, float]
    totals: Mapping[str, Mapping[str, float]]


def encode(message: ChildSetup | DutyAssignment | ChildReport) -> bytes:
    return json.dumps(message._asdict()).encode() + b"\n"
