"""Records renames, so that a reader with only a name and a version notices that another table has taken that name.

A renamed topic keeps its former names, and the store keeps those of the last deleted topics. A topic that is renamed to
one of those notes the time, and numbers its versions above the other's. Every version that was saved from the other table
is then from before that time.
"""

from __future__ import annotations

import json
from dataclasses import replace
from typing import NamedTuple

from jjq.catalog import versions
from jjq.catalog.meta_keys import Meta
from jjq.catalog.rows import Statements, topic_row
from jjq.history.versions import FORMER_NAMES, TOOK_NAME_AT
from jjq.model import TopicRow, is_hidden

_KEPT_NAMES = 8
_DELETED_CHARACTERS = 16_000  # a few hundred names, each on a line


class _FormerName(NamedTuple):
    until: int
    version: int  # that of the rename or deletion
    name: str
    taken_at: int = 0  # when the topic took that name from another, if it did


def _former_names(topic: TopicRow) -> list[_FormerName]:
    return [_FormerName(*fields) for fields in topic.config.get(FORMER_NAMES, ())]


def _deleted_names(tx: Statements) -> list[_FormerName]:
    (text,) = tx.row("meta", key=Meta.DELETED_NAMES.key()) or ("",)
    complete_lines = text.split("\n")[:-1]
    return [_FormerName(*json.loads(line)) for line in complete_lines]


def record_deletion(tx: Statements, topic: TopicRow, now: int) -> None:
    """Keeps the present and former names of a topic that is being deleted."""
    if is_hidden(topic.name) or topic.config.get("ephemeral"):
        return
    last = versions.latest(tx, topic.origin)
    if last is None:
        return
    names = [_FormerName(now, last.number + 1, topic.name), *_former_names(topic)]
    lines = "".join(json.dumps(name) + "\n" for name in names)
    tx.run("add_deleted_names", key=Meta.DELETED_NAMES.key(), lines=lines, characters=_DELETED_CHARACTERS)


def inherit_names(old: TopicRow, new: TopicRow) -> TopicRow:
    """Gives a topic's former names to its replacement."""
    if FORMER_NAMES not in old.config:
        return new
    return replace(new, config=new.config | {FORMER_NAMES: old.config[FORMER_NAMES]})


def record(tx: Statements, old: TopicRow, new: TopicRow, before: versions.State, after: versions.State) -> TopicRow:
    """Records the version of a rename, and returns the topic to save."""
    own_names = _former_names(old)
    never_used = _FormerName(0, 0, new.name)
    last_use = max((former for former in own_names if former.name == new.name), default=never_used)
    freed = []
    for topic in map(topic_row, tx.rows("topics")):
        if topic.origin != new.origin:
            freed += _former_names(topic)
    freed += _deleted_names(tx)  # last, in case one of those topics has just been deleted
    others = [former for former in freed if former.name == new.name and former.until > last_use.until]
    lowest = max((former.version for former in others), default=0)
    number = versions.record_rename(tx, new, before, after, lowest)
    own_names.append(_FormerName(new.named_at, number, old.name, old.config.get(TOOK_NAME_AT, 0)))
    config = new.config | {FORMER_NAMES: [list(former) for former in own_names[-_KEPT_NAMES:]]}
    if others:
        config[TOOK_NAME_AT] = new.named_at
    elif TOOK_NAME_AT in config:
        config[TOOK_NAME_AT] = last_use.taken_at
    return replace(new, config=config)
