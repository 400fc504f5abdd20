"""Gives a reverted topic's past to its copy, so that times, versions and read points keep their meaning."""

import json
from collections.abc import Sequence

from jjq.access.read_point import last_emptied
from jjq.catalog import feed_versions
from jjq.catalog.removal_times import record_removal
from jjq.catalog.rows import MAX_OFFSET, Statements
from jjq.catalog.snapshot_rows import snapshot_rows
from jjq.history.reverted_topics import RevertedTopic
from jjq.history.swap_record import CorrectedCopy, RevertRecord
from jjq.model import PartitionOffsets, TopicRow
from jjq.scans.history import initial_start_offsets, table_start_offsets, visible_from

# A topic that is reverted again and again is a copy of a copy. Its settings describe its latest originals, as many as
# fit into this size, and at least this number.
_MAX_ORIGINALS_BYTES = 64 << 10
_MIN_ORIGINALS = 4


def inherit(
    tx: Statements,
    source: TopicRow,
    source_offsets: Sequence[PartitionOffsets],
    copy: TopicRow,
    copy_offsets: Sequence[PartitionOffsets],
) -> TopicRow:
    """Copies the commit times and feed versions of the reverted topic `source` to its `copy`.

    Returns the copy's row, which then says for which past times the copy can answer reads.
    """
    base_snapshots = [
        snapshot for snapshot, is_usable in snapshot_rows(tx, source.id) if is_usable and snapshot.is_base
    ]
    start_offsets = table_start_offsets(source_offsets, base_snapshots)
    reverted_topic = RevertedTopic(
        id=source.id,
        starts=[bounds.start for bounds in source_offsets],
        lineages=[bounds.lineage for bounds in source_offsets],
        removed=sum(start_offsets.values()),
        emptied_at=last_emptied(source),
        shifts=[new.end - old.end for old, new in zip(source_offsets, copy_offsets, strict=True)],
        copy_lineages=[bounds.lineage for bounds in copy_offsets],
        lineage_starts=[list(row) for row in tx.rows("topic_lineage_starts", topic_id=source.id)],
    )
    _copy_commit_times(tx, reverted_topic, copy)
    _copy_feed_versions(tx, source, reverted_topic, copy)
    tx.run("drop_removal_time", topic_id=copy.id)
    record_removal(tx, copy.id, _last_removal_time(tx, reverted_topic, copy.named_at))
    record = RevertRecord(_list_reverted_topics(source, reverted_topic), source.revert.base_until)
    tenure = copy.tenure
    visible_at = visible_from(source)
    periods = [[max(start, visible_at), end] for start, end in source.tenure.current_during if visible_at < end]
    if periods:
        tenure = tenure._replace(
            current_during=periods, history_from=periods[0][0], copies_first_topic=not source.tenure.has_predecessor
        )
    return copy.with_state(copy.state._replace(tenure=tenure, revert=record))


def after_correction(old_topic: TopicRow, new_topic: TopicRow) -> TopicRow:
    """Passes a copy's latest originals on to its correction, so that a stream can still find their unread records.

    They stay out of `copy_of`, whose readers need all of an original's records, unchanged.
    """
    originals = old_topic.revert.copy_of[-_MIN_ORIGINALS:]
    corrected_copy = CorrectedCopy(old_topic.id, originals) if originals else old_topic.revert.corrected_copy
    return new_topic.with_state(new_topic.state._replace(revert=RevertRecord(corrected_copy=corrected_copy)))


def _list_reverted_topics(source: TopicRow, reverted_topic: RevertedTopic) -> list[RevertedTopic]:
    """Lists the source after the topics of which it is still a complete copy."""
    if reverted_topic.removed > sum(initial_start_offsets(source)):
        return [reverted_topic]
    ancestors = []
    for original in source.revert.copy_of:
        ancestor = original.for_next_copy(reverted_topic)
        if ancestor is not None and reverted_topic.emptied_at in (0, ancestor.emptied_at):
            ancestors.append(ancestor)
    max_count = max(_MIN_ORIGINALS, _MAX_ORIGINALS_BYTES // len(json.dumps(reverted_topic._asdict())))
    return [*ancestors, reverted_topic][-max_count:]


def _last_removal_time(tx: Statements, reverted_topic: RevertedTopic, now: int) -> int:
    """Returns when the topic last lost its oldest records, or 0. An unrecorded removal counts as happening now."""
    start_sum, removed_at = tx.row("removal_time", topic_id=reverted_topic.id) or (0, 0)
    return int(removed_at) if start_sum == sum(reverted_topic.starts) else now


def _copy_commit_times(tx: Statements, reverted_topic: RevertedTopic, copy: TopicRow) -> None:
    """Replaces the copy's commit times with those of the reverted topic, translated to the copy's offsets."""
    commits = []
    for committed_at, delay, offsets_json in tx.rows("topic_commit_times", topic_id=reverted_topic.id):
        offsets = {name: offset + reverted_topic.shifts[int(name)] for name, offset in json.loads(offsets_json).items()}
        commits.append(
            {"topic_id": copy.id, "committed_at": committed_at, "delay": delay, "offsets": json.dumps(offsets)}
        )
    tx.run("drop_topic_commit_times", topic_id=copy.id)
    tx.run_many("add_commit_time", commits)


def _copy_feed_versions(tx: Statements, source: TopicRow, reverted_topic: RevertedTopic, copy: TopicRow) -> None:
    """Copies the source's change feed versions to `copy`, so that each record keeps its version number.

    A version whose last records a failover or repair has lost is left out, so its others count for the next version.
    """
    versions = []
    for version in feed_versions.read_after(tx, source, -1, MAX_OFFSET):
        positions = enumerate(zip(version.ends, version.lineages, strict=False))
        if not all(reverted_topic.has_position(partition, end, lineage) for partition, (end, lineage) in positions):
            continue
        end_offsets = version.ends + [0] * (source.partitions - len(version.ends))
        values = version._asdict()
        values["topic_id"] = copy.id
        values["ends"] = json.dumps(
            [end + shift for end, shift in zip(end_offsets, reverted_topic.shifts, strict=True)]
        )
        values["lineages"] = json.dumps(reverted_topic.copy_lineages)
        versions.append(values)
    tx.run_many("add_copied_feed_version", versions)
