"""Derives the settings that say how long a table keeps rows, when a replacement or revert brings other settings.

A definition that leaves out the `history` neither makes deleted rows stay for ever, nor removes replaced topics sooner.
"""

import math
from dataclasses import replace
from typing import Any

from jjq.base.delta_properties import CHANGE_FEED_PROPERTY, FILES_PROPERTY
from jjq.config import RETENTION_FIELDS, TopicConfig, replaced_topics_us
from jjq.history.topic_state import Operation
from jjq.model import TopicRow
from jjq.plans.restoring import RETENTION_LIMITS


def after_swap(old_topic: TopicRow, new_topic: TopicRow, operation: Operation, *, is_undo: bool) -> TopicRow:
    """Returns `new_topic` with the `history` of `old_topic`, unless its definition names another.

    The settings that a restore or revert brings back (`is_undo`) do not count as named. They never shorten the period
    of the replaced topics.
    """
    old_settings = old_topic.settings
    settings = new_topic.settings
    if operation is Operation.REPLACEMENT and not is_undo and _inherits_history(old_settings, settings):
        settings = replace(settings, history_us=old_settings.any_history_us)
    old_period_us = replaced_topics_us(old_settings)
    is_shorter = old_period_us is not None and old_period_us > (replaced_topics_us(settings) or 0)
    if is_shorter and (is_undo or not _restates_properties(old_settings, settings)):
        named_period_us = None if is_undo else settings.any_history_us
        settings = replace(settings, replaced_history_us=named_period_us or old_period_us)
    return new_topic if settings is new_topic.settings else new_topic.with_settings(settings)


def _inherits_history(old_settings: TopicConfig, new_settings: TopicConfig) -> bool:
    """Whether a keyed or compacted definition names no `history`, and can take the old one for its own records."""
    if old_settings.any_history_us is None or new_settings.history_us is not None:
        return False
    if new_settings.key:  # only a table of an earlier release can repeat a retention beside its key
        return not any(getattr(new_settings, name) for name in RETENTION_FIELDS)
    # In a compacted topic, the history would delete records, which that of a plain topic never does.
    return old_settings.has_rows_by_key and new_settings.has_rows_by_key


def _restates_properties(old_settings: TopicConfig, new_settings: TopicConfig) -> bool:
    """Whether Delta Lake's properties gave the old period, and the new definition sets each of them again."""
    if old_settings.replaced_history_us is not None or new_settings.has_rows_by_key:
        return False
    old_names, new_names = ({name.lower() for name, _ in side.properties} for side in (old_settings, new_settings))
    return old_names & {CHANGE_FEED_PROPERTY.lower(), FILES_PROPERTY.lower()} <= new_names


def settings_after_revert(current_topic: TopicRow, replaced_topic: TopicRow) -> TopicConfig:
    """Returns the replaced topic's settings, with the limits that `alter_topic` has raised and the `history` it added."""
    settings = replace(replaced_topic.settings, **raised_limits(current_topic, replaced_topic))
    history_us = current_topic.settings.history_us
    has_limit = any(getattr(settings, name) for name in RETENTION_LIMITS)
    if settings.has_rows_by_key and not has_limit and _was_only_altered(current_topic, replaced_topic, "history_us"):
        return replace(settings, history_us=history_us)
    return settings


def raised_limits(current_topic: TopicRow, replaced_topic: TopicRow) -> dict[str, Any]:
    """The limits that only `alter_topic` has raised or removed since the replacement."""
    limits = {}
    for name in RETENTION_LIMITS:
        limit = getattr(current_topic.settings, name)
        is_higher = (limit or math.inf) > (getattr(replaced_topic.settings, name) or math.inf)
        if is_higher and _was_only_altered(current_topic, replaced_topic, name):
            limits[name] = limit
    return limits


def _was_only_altered(current_topic: TopicRow, replaced_topic: TopicRow, setting: str) -> bool:
    """Whether no swap has changed a setting since `replaced_topic` was current."""
    periods = replaced_topic.tenure.current_during
    return not current_topic.tenure.has_changed(setting, since=periods[-1][1] if periods else 0)
