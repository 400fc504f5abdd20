"""Keeps a correction or revert from making records expire sooner."""

from jjq.catalog.rows import Statements
from jjq.engine.early_closes import weighting_of
from jjq.engine.swaps.hidden_topics import is_left_alone
from jjq.engine.swaps.inherited_settings import raised_limits
from jjq.history.versions import Change
from jjq.model import DRAFT_PREFIX, Segment, TopicRow, is_hidden, is_replaced, visible_name
from jjq.storage.retention import inherit_weighting


def after_swap(tx: Statements, old_topic: TopicRow, new_topic: TopicRow, change: Change | None) -> TopicRow:
    """Returns `new_topic` with the settings that keep its records from expiring sooner than in `old_topic`.

    `new_topic` replaces or copies `old_topic`. Both must be locked, with their active segments closed.
    """
    config = new_topic.settings
    is_copy = change is not None and (change.removed is not None or change.operation in ("restore", "revert"))
    if not is_copy or not (config.retention_segments or config.retention_bytes):
        return new_topic
    old_segments = _read_closed_segments(tx, old_topic)
    new_segments = _read_closed_segments(tx, new_topic)
    old_rows, new_rows = (
        sum(segment.rows for segments in side.values() for segment in segments) for side in (old_segments, new_segments)
    )
    early_end_offsets = list[list[int]]()
    weights = list[list[int | None]]()
    for partition, segments in new_segments.items():
        new_weighting = inherit_weighting(
            old_segments.get(partition, []), weighting_of(old_topic, partition), segments, config, new_rows - old_rows
        )
        early_end_offsets += [[partition, end] for end in sorted(new_weighting.closed_early)]
        weights += [[partition, *weight] for weight in new_weighting.weights]
    return new_topic.with_state(new_topic.state._replace(closed_early=early_end_offsets, retention_weights=weights))


def _read_closed_segments(tx: Statements, topic: TopicRow) -> dict[int, list[Segment]]:
    segments_by_partition: dict[int, list[Segment]] = {}
    for partition, *row in tx.rows("closed_segments", topic_id=topic.id):
        segments_by_partition.setdefault(partition, []).append(Segment(*row))
    return segments_by_partition


def select_expiring_topics(topics: list[TopicRow]) -> list[TopicRow]:
    """Returns the topics to which retention applies, omitting hidden topics in which it would remove too much.

    A draft lacks the consumers that retention waits for. A replaced topic must stay complete throughout its period.
    """
    current_topics = {topic.name: topic for topic in topics if not is_hidden(topic.name)}

    def is_exempt(topic: TopicRow) -> bool:
        if topic.name.startswith(DRAFT_PREFIX):
            # A rebuilt table may be copied, which would forget its missing keys and the deletes in its base.
            return bool(topic.draft.replaces and (topic.settings.key or not topic.draft.pipes))
        if not is_replaced(topic.name):
            return False
        current_topic = current_topics.get(visible_name(topic.name))
        return is_left_alone(topic, current_topic) or bool(raised_limits(current_topic or topic, topic))

    return [topic for topic in topics if not is_exempt(topic)]
