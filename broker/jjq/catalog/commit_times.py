"""The times at which commits became visible, which keep the table at a past time from changing.

Staged rows are stamped before their commit, each by its own writer's clock. A time therefore selects a commit by its
own time, as a whole. `postgres/additions` has the same rule for a shared store.

A keyed or compacted topic keeps the time of every commit. Any other topic keeps those of its recent commits, and of the
older ones only what a read as of a whole minute needs.
"""

import json
from collections.abc import Mapping, Sequence

from jjq.catalog.rows import Driver, Statements
from jjq.config import TopicConfig
from jjq.history.stored_config import StoredConfig
from jjq.model import Segment

RECENT_COMMITS = 10_000
_LATEST_US = 1 << 62  # leaves room for a sum in 64 bits
_HOUR_US = 3_600_000_000


def has_commit_times(settings: TopicConfig) -> bool:
    """Whether a topic with these stored settings is in the order of the store's clock."""
    return settings.timestamps != "producer"


def seeks_by_commit(settings: TopicConfig) -> bool:
    """Whether commit times apply to every time that is given as a position, and not only to TIMESTAMP AS OF."""
    return has_commit_times(settings) and settings.has_rows_by_key


def add_commit(tx: Statements, segments: Mapping[tuple[str, int], Sequence[Segment]], now: int) -> None:
    """Records when the sealed segments of a commit became visible, with the same time for all topics.

    `segments` is keyed by topic ID and partition, and the caller has locked those partitions. A topic's first commit in
    each hour also deletes the commit times that precede the topic's remaining records.
    """
    staged_segments: dict[str, dict[int, list[Segment]]] = {}
    for (topic_id, partition), new_segments in segments.items():
        if sealed_segments := [segment for segment in new_segments if segment.kind == "arrow"]:
            staged_segments.setdefault(topic_id, {})[partition] = sealed_segments
    rows = []
    commit_time = now
    for topic_id, partitions in staged_segments.items():
        [(config, last_time)] = tx.rows("commit_time_basis", topic_id=topic_id)
        if has_commit_times(StoredConfig.parse(config).settings):
            # A commit is never dated before the topic's previous commit, or before any of its own records.
            commit_time = max(
                commit_time, last_time or commit_time, *(files[-1].prefix_max_ts for files in partitions.values())
            )
            if last_time is not None and last_time // _HOUR_US < now // _HOUR_US:
                tx.run("drop_expired_commit_times", topic_id=topic_id)
            offsets = json.dumps({partition: files[0].base for partition, files in partitions.items()})
            rows.append((topic_id, min(file.min_ts for files in partitions.values() for file in files), offsets))
    for topic_id, min_ts, offsets in rows:
        tx.run(
            "add_commit_time", topic_id=topic_id, committed_at=commit_time, delay=commit_time - min_ts, offsets=offsets
        )


def uncommitted_offsets_at(reads: Driver, topic_id: str, ts: int, *, as_of: bool = False) -> dict[int, int]:
    """Returns the first offset, by partition, of the commits that were stamped before `ts` but not yet visible then.

    `as_of` marks a TIMESTAMP AS OF read. For other reads, the result is empty unless the topic `seeks_by_commit`.
    """
    first_offsets: dict[int, int] = {}
    for offsets, config in reads.rows("commits_staged_before", topic_id=topic_id, ts=min(max(ts, 0), _LATEST_US)):
        if not as_of and not seeks_by_commit(StoredConfig.parse(config or "{}").settings):
            break
        for partition, offset in json.loads(offsets).items():
            first_offsets[int(partition)] = min(offset, first_offsets.get(int(partition), offset))
    return first_offsets


def thinned_until(reads: Driver, topic_id: str) -> int | None:
    """The time up to which maintenance may have kept only the commits of whole minutes."""
    row = reads.row("last_old_commit_time", topic_id=topic_id, recent=RECENT_COMMITS)
    return None if row is None else int(row[0])
