"""Compares a stream's checkpoint with its options and with the topics as they are now."""

import contextlib
from collections.abc import Mapping
from dataclasses import replace

from jjq import Forbidden, InvalidArgument, PartitionOffsets, TopicDeleted
from jjq.base.names import visible_name
from jjq.history.stretches import StreamPosition, TopicPositions
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import ranges
from pyspark_jjq.read.offsets import StreamOffsets
from pyspark_jjq.read.stream_losses import StreamLosses, current_name
from pyspark_jjq.stores import TopicView, fetch_views, open_store, with_retries


class CheckpointChecks:
    """Finds the topics that were renamed, deleted, truncated or left out, and reports the losses to `policy`."""

    def __init__(self, options: SourceOptions, policy: StreamLosses) -> None:
        self.options = options
        self.policy = policy

    def check_selection(self, offsets: StreamOffsets) -> None:
        """Report a loss if the checkpoint has topics, but none that this source selects.

        Without this check, a query whose sources were reordered would silently start over.
        """
        if not offsets.topics or any(self.options.selection.selects(name) for name in offsets.topics):
            return
        views = with_retries(lambda: fetch_views(self.options.path, self.options.selection))
        names_by_id = self._names_by_id(offsets, {name: view.id for name, view in views.items()})
        has_renamed_topic = any(topic.id in names_by_id for topic in offsets.topics.values())
        if has_renamed_topic:
            return
        names = sorted(offsets.topics)
        name_list = ", ".join(names[:5])
        if len(names) > 5:
            name_list += " and others"
        self.policy.report_loss(
            f"the checkpoint belongs to {name_list}, but this source reads {self.options.selection}, "
            "so their unread records are skipped. Use one checkpoint per "
            "query and keep its sources in the same order",
            checkpoint=tuple(names),
        )

    def check_backlog_selected(self, start: StreamOffsets, backlog_end: StreamOffsets) -> None:
        """Raise InvalidArgument if the source no longer selects a partition with an unfinished event-time backlog.

        Such a partition has been read up to a time, so no offset could record its position.
        """
        selection = self.options.selection
        for name, topic in backlog_end.topics.items():
            start_positions = start.topics[name].partitions
            unread_partitions = {p for p, end in topic.partitions.items() if start_positions.get(p) != end}
            if selection.selects(name):
                if not selection.assignment:
                    continue  # all partitions are selected
                unread_partitions -= set(selection.assignment[name])
            if unread_partitions and current_name(self.options.path, topic.id) is not None:
                raise InvalidArgument(
                    f"eventTimeOrder has not finished the backlog of topic {name!r}, partition {min(unread_partitions)}, which "
                    "this source no longer selects; select it until the query has caught up, or use a new checkpoint "
                    "with startingOffsets=earliest and a new target",
                    option="eventTimeOrder",
                )

    def apply_renames(self, start: StreamOffsets, current_offsets: StreamOffsets) -> StreamOffsets:
        """Return `start` with each topic under its current name, matching topics by ID.

        If topic A was deleted and topic B was renamed to A, B's entry replaces A's. The old A is reported as deleted.
        """
        current_ids = {name: topic.id for name, topic in current_offsets.topics.items()}
        renamed_start = start.with_topic_names(self._names_by_id(start, current_ids))
        remaining_ids = {topic.id for topic in renamed_start.topics.values()}
        for name, topic in start.topics.items():
            if topic.id not in remaining_ids and not topic.is_gone:
                self.policy.report_deleted(name, topic.id)
        return renamed_start

    def _names_by_id(self, offsets: StreamOffsets, current_ids: Mapping[str, str]) -> dict[str, str]:
        """Return the names of the current topics, and for a feed also of the replaced ones that have a new name."""
        names_by_id = {topic_id: name for name, topic_id in current_ids.items()}
        new_names = current_ids.keys() - offsets.topics.keys()
        if not (self.options.change_feed and new_names):
            return names_by_id
        for saved_topic in offsets.topics.values():
            if saved_topic.is_gone or saved_topic.id in names_by_id:
                continue
            with contextlib.suppress(TopicDeleted, Forbidden):
                name = visible_name(open_store(self.options.path).topic_by_id(saved_topic.id).name)
                if name in new_names:
                    names_by_id[saved_topic.id] = name
        return names_by_id

    def deleted_topics(self, start: StreamOffsets, views: Mapping[str, TopicView]) -> dict[str, TopicPositions]:
        """Report newly deleted topics and return their positions, marked as gone."""
        gone_topics = {}
        for name in self.options.selection.names or start.topics:
            saved_topic = start.topics.get(name)
            if name in views or not self.options.selection.selects(name):
                continue
            if saved_topic is None:
                self.policy.report_deleted(name)
            elif not saved_topic.is_gone:
                self.policy.report_deleted(name, saved_topic.id)
                gone_topics[name] = replace(saved_topic, is_gone=True)
        return gone_topics

    def resume_position(self, view: TopicView, bounds: PartitionOffsets, position: StreamPosition) -> StreamPosition:
        """Return `position`, or the position to resume from if the partition was truncated."""
        reused_offset = None
        if position.lineage < bounds.lineage:
            reused_offset = ranges.first_reused_offset(view, bounds.partition, position)
        if reused_offset is None and position.offset <= bounds.end:
            return position
        resume_offset = bounds.end if reused_offset is None else reused_offset
        self.policy.report_truncated(view.name, bounds.partition, position, resume_offset)
        return StreamPosition(resume_offset, bounds.lineage)

    def check_continuity(self, start: StreamOffsets, end: StreamOffsets) -> None:
        """Report the topics and partitions that were deleted, recreated or truncated between `start` and `end`.

        Only Spark 4.0 and 4.1 need this, because they choose a run's first end without knowing the start.
        """
        self.check_selection(start)
        for name, topic_start in start.topics.items():
            if topic_start.is_gone or not self.options.selection.selects(name):
                continue
            topic_end = end.topics.get(name)
            if topic_end is None:
                self.policy.report_deleted(name, topic_start.id)
            elif topic_end.id != topic_start.id:
                self.policy.report_recreated(name, topic_start.id, topic_end.id)
            else:
                lost_partitions = topic_start.partitions.keys() - topic_end.partitions.keys()
                if lost_partitions and self.options.selection.assignment is None:
                    self.policy.report_missing_partitions(name, lost_partitions)
                for p, end_position in topic_end.partitions.items():
                    start_position = topic_start.partitions.get(p, end_position)
                    if start_position.offset > end_position.offset and start_position.lineage >= end_position.lineage:
                        self.policy.report_truncated(name, p, start_position, end_position.offset)
