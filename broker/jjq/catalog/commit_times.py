"""The times at which commits became visible, which keep the table at a past time from changing.

Staged rows are stamped before their commit, each by its own writer's clock. A time therefore selects a commit by its
own time, as a whole. `postgres/additions` has the same rule for a shared store.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from jjq.catalog.rows import Driver, Statements
from jjq.model import Segment

_LATEST_US = 1 << 62  # leaves room for a sum in 64 bits
_HOUR_US = 3_600_000_000


def has_commit_times(config: Mapping[str, Any]) -> bool:
    """Whether a topic with these stored settings is a table in the order of the store's clock."""
    is_table = bool(config.get("key")) or config.get("cleanup_policy") == "compact"
    return is_table and config.get("timestamps") != "producer"


def add_commit(tx: Statements, segments: Mapping[tuple[str, int], Sequence[Segment]], now: int) -> None:
    """Records a commit of the sealed ones among `segments`, with one time for all topics. The partitions are locked.

    A topic's first commit in each hour also forgets those from before its remaining records.
    """
    staged: dict[str, dict[int, list[Segment]]] = {}
    for (topic_id, partition), own in segments.items():
        if sealed := [each for each in own if each.kind == "arrow"]:
            staged.setdefault(topic_id, {})[partition] = sealed
    rows, at = [], now
    for topic_id, partitions in staged.items():
        [(config, last)] = tx.rows("commit_time_basis", topic_id=topic_id)
        if has_commit_times(json.loads(config)):
            at = max(at, last or at, *(own[-1].prefix_max_ts for own in partitions.values()))
            if last is not None and last // _HOUR_US < now // _HOUR_US:
                tx.run("drop_expired_commit_times", topic_id=topic_id)
            offsets = json.dumps({partition: own[0].base for partition, own in partitions.items()})
            rows.append((topic_id, min(each.min_ts for own in partitions.values() for each in own), offsets))
    for topic_id, earliest, offsets in rows:
        tx.run("add_commit_time", topic_id=topic_id, committed_at=at, delay=at - earliest, offsets=offsets)


def pending_at(reads: Driver, topic_id: str, ts: int) -> dict[int, int]:
    """The first offset, by partition, of the commits that have rows from before `ts` but were not visible then."""
    found: dict[int, int] = {}
    for (offsets,) in reads.rows("commits_staged_before", topic_id=topic_id, ts=min(max(ts, 0), _LATEST_US)):
        for partition, offset in json.loads(offsets).items():
            found[int(partition)] = min(offset, found.get(int(partition), offset))
    return found
