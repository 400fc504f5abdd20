"""Keeps a swap from shortening the time for which a table keeps its replaced topics."""

from dataclasses import replace

from jjq.base.delta_properties import CHANGE_FEED_PROPERTY, FILES_PROPERTY
from jjq.config import TopicConfig, replaced_topics_us
from jjq.model import TopicRow


def after_swap(old_topic: TopicRow, new_topic: TopicRow, *, is_undo: bool) -> TopicRow:
    """Returns `new_topic` with the period of `old_topic` if its own is shorter, unless its definition names a `history`.

    The settings that a restore or revert brings back (`is_undo`) do not count as named. Only `replaced_history_us`
    changes, so a keyed or compacted topic loses none of its own records by it.
    """
    old_config = TopicConfig.from_dict(old_topic.config)
    old_period_us = replaced_topics_us(old_config)
    new_config = TopicConfig.from_dict(new_topic.config)
    if old_period_us is None or old_period_us <= (replaced_topics_us(new_config) or 0):
        return new_topic
    if not is_undo and _restates_properties(old_config, new_config):
        return new_topic
    named_period_us = None if is_undo else new_config.any_history_us
    return replace(new_topic, config=new_topic.config | {"replaced_history_us": named_period_us or old_period_us})


def _restates_properties(old_config: TopicConfig, new_config: TopicConfig) -> bool:
    """Whether Delta Lake's properties gave the old period, and the new definition sets each of them again."""
    if old_config.replaced_history_us is not None or new_config.has_rows_by_key:
        return False
    old_names, new_names = ({name.lower() for name, _ in config.properties} for config in (old_config, new_config))
    return old_names & {CHANGE_FEED_PROPERTY.lower(), FILES_PROPERTY.lower()} <= new_names
