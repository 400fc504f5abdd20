"""Records renames, so that a reader with only a name and a version notices that another table has taken that name.

A renamed topic keeps its former names. A topic that is renamed to one of those notes the time, and numbers its versions
above the other's. Every version that was saved from the other table is then from before that time.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from jjq.catalog import versions
from jjq.catalog.rows import Statements, topic_row
from jjq.history.versions import FORMER_NAMES, TOOK_NAME_AT
from jjq.model import TopicRow

_KEPT_NAMES = 8


class _FormerName(NamedTuple):
    until: int
    version: int  # that of the rename
    name: str


def _former_names(topic: TopicRow) -> list[_FormerName]:
    return [_FormerName(*fields) for fields in topic.config.get(FORMER_NAMES, ())]


def record(tx: Statements, old: TopicRow, new: TopicRow, before: versions.State, after: versions.State) -> TopicRow:
    """Records the version of a rename, and returns the topic to save."""
    own_names = _former_names(old)
    had_name_until = max((former.until for former in own_names if former.name == new.name), default=0)
    others = [
        former
        for topic in map(topic_row, tx.rows("topics"))
        for former in _former_names(topic)
        if former.name == new.name and former.until > had_name_until and topic.origin != new.origin
    ]
    lowest = max((former.version for former in others), default=0)
    number = versions.record_rename(tx, new, before, after, lowest)
    own_names.append(_FormerName(new.named_at, number, old.name))
    config = new.config | {FORMER_NAMES: [list(former) for former in own_names[-_KEPT_NAMES:]]}
    if others:
        config[TOOK_NAME_AT] = new.named_at
    return replace(new, config=config)
