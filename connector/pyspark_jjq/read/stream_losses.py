"""The ways in which a stream's topics can stop matching its checkpoint, and the advice for each."""

import itertools
from collections.abc import Collection

from jjq import DataLoss, Forbidden, SchemaMismatch, Topic, TopicDeleted
from jjq.base.names import is_hidden
from jjq.history.stretches import StreamPosition
from jjq.history.versions import ANY_VERSION
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.ranges import LossPolicy
from pyspark_jjq.stores import find_topic, open_store

START_OVER = (
    "run the query with a new checkpoint and startingOffsets=earliest into a new or emptied target, and with a new name "
    "for any writerId and resumeWriter"
)
_USE_FEED = (
    "To get the rows that corrections remove and add, read the change feed: set readChangeFeed to true. The query must "
    "then delete or subtract the rows whose _change_type is delete or update_preimage, and not append them (see "
    "docs/guides/change-feed.md)"
)


def current_name(path: str, topic_id: str) -> str | None:
    """Return a topic's name, or None if it was deleted or replaced, or if the token may not see it."""
    try:
        name = open_store(path).topic_by_id(topic_id).name
    except TopicDeleted, Forbidden:
        return None
    return None if is_hidden(name) else name


def _was_reverted_since(topic: Topic, old_id: str) -> bool:
    """Return whether the table has been reverted since the topic `old_id` had its name."""
    if old_id in topic.row.succession.reverted_topic_ids:
        return True
    versions = topic.versions(up_to=ANY_VERSION)
    later_versions = list(itertools.takewhile(lambda version: version.topic_id != old_id, versions))
    return len(later_versions) < len(versions) and any(version.operation == "revert" for version in later_versions)


def _with_repeat_advice(problem: str, name: str) -> str:
    return (
        f"{problem}. To get each row of the current {name!r} once, {START_OVER}. A query that continues reads that "
        "topic from its beginning, so the rows that both topics have are processed twice"
    )


class StreamLosses(LossPolicy):
    def __init__(self, options: SourceOptions) -> None:
        super().__init__(options.fail_on_data_loss)
        self._path = options.path
        self._skips_corrections = options.skip_change_commits
        self._is_feed = options.change_feed

    def describe_missing_records(self, loss: DataLoss, name: str) -> str:
        topic = find_topic(open_store(self._path), name)
        if topic is None or not topic.row.has_bases:
            return str(loss)
        return (
            f"{loss}. A history or a vacuum has merged them into the topic's base. To get every current row, "
            f"{START_OVER}. A query that continues misses their updates and deletes, so its target stays wrong"
        )

    def report_deleted(self, name: str, topic_id: str | None = None) -> None:
        self.report_loss(self._describe_rename(name, topic_id) or f"topic {name!r} was deleted", topic=name)

    def report_recreated(self, name: str, old_id: str, new_id: str) -> None:
        """Report that a new topic has replaced the query's topic. A query that continues reads all its records."""
        message = self._describe_revert(name, old_id) or self._describe_replacement(name, old_id, new_id)
        self.report_loss(message, topic=name, id=new_id, continuing="repeats")

    def report_uncrossed(self, name: str, new_id: str, error: DataLoss | SchemaMismatch) -> None:
        """Report why a change feed cannot cross a swap. A query that continues reads all records of the topic `new_id`."""
        problem, _, _ = error.message.partition("; ")  # the advice is for batch reads
        if self.fail and isinstance(error, SchemaMismatch):
            raise SchemaMismatch(f"{problem}. To get each row of the current {name!r} once, {START_OVER}", topic=name)
        message = f"{_with_repeat_advice(problem, name)}. It also misses the deletes"
        self.report_loss(message, topic=name, id=new_id, continuing="repeats")

    def _describe_revert(self, name: str, old_id: str) -> str | None:
        """Return the message for a table that was reverted, or None if it was not or skipChangeCommits has failed."""
        topic = None if self._skips_corrections else find_topic(open_store(self._path), name)
        if topic is None or not _was_reverted_since(topic, old_id):
            return None
        problem = f"topic {name!r} was reverted, so its rows are now a copy with new offsets"
        if topic.key or self._is_feed:
            return (
                f"{problem}. A stream of a keyed or compacted topic cannot pass a revert, and needs a new checkpoint and target: "
                f"{START_OVER}. A query that continues processes every row again"
            )
        return (
            f"{problem}. Restart the query with the option skipChangeCommits and the same checkpoint. A new "
            "checkpoint would repeat the rows that it has read, and so would a query that continues without that option. "
            f"{_USE_FEED}"
        )

    def _describe_replacement(self, name: str, old_id: str, new_id: str) -> str:
        problem = self._describe_rename(name, old_id) or (
            f"topic {name!r} was replaced, rebuilt, or deleted and recreated (id {old_id}, now {new_id}), so its unread "
            f"records are lost. {self._replacement_advice(name)}"
        )
        return _with_repeat_advice(problem, name)

    def _replacement_advice(self, name: str) -> str:
        """Say how a query can outlast a replacement. Feeds and keyed topics refuse skipChangeCommits."""
        if self._skips_corrections:
            return (
                "skipChangeCommits cannot continue, because the table's versions do not lead from this query's position"
            )
        topic = find_topic(open_store(self._path), name)
        if topic is not None and topic.key:
            return "A query follows the changes to a keyed table's rows, but not a replacement of the table"
        if self._is_feed:
            return "A change feed crosses the corrections of a table, but not the deletion or compaction of its topic"
        return (
            f"{_USE_FEED}. To pass over the corrections instead, restart with the option skipChangeCommits "
            "while the replaced topic is still kept, which is a day unless the table has a history. The query first "
            "finishes that topic, including any deleted records; if it fails on one, leave it out with the option where"
        )

    def report_erased(self, name: str, topic_id: str) -> None:
        """Report unread records of a replaced topic that skipChangeCommits can neither read nor find in its successor."""
        self.report_loss(
            f"topic {name!r} was corrected, and the replaced topic with this query's unread records is no longer kept. "
            f"To get each row of the current {name!r} once, {START_OVER}. A query that continues with "
            "skipChangeCommits skips all those records, even the ones that the correction kept. If you remove that "
            "option for one run, it skips none, but processes every row of the topic again. To keep replaced topics "
            "for longer, set the table's history",
            topic=name,
            id=topic_id,
            continuing="skips",
        )

    def _describe_rename(self, name: str, topic_id: str | None) -> str | None:
        """Return the message for a topic that was renamed, or None if it was not."""
        if topic_id is None:
            return None
        new_name = current_name(self._path, topic_id)
        if new_name in (None, name):
            return None
        return f"topic {name!r} was renamed to {new_name!r}; to follow it, restart the query with that name and its checkpoint"

    def report_missing_partitions(self, name: str, partitions: Collection[int]) -> None:
        numbers = ", ".join(map(str, sorted(partitions)))
        self.report_loss(
            f"topic {name!r} has no partition {numbers}, which this query has read; the store was restored from an "
            "older copy",
            topic=name,
            partitions=numbers,
        )

    def report_truncated(self, name: str, partition: int, position: StreamPosition, new_end: int) -> None:
        self.report_loss(
            f"this query has read partition {partition} of topic {name!r} up to offset {position.offset}, but its end moved back to {new_end}; records were lost in a power cut or by restoring an older copy of the store",
            topic=name,
            partition=partition,
            asked=position.offset,
            earliest=new_end,
            lost=position.offset - new_end,
        )
