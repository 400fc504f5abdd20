"""Records renames, so that a reader with only a name and a version notices that another table has taken that name.

A renamed topic keeps its former names, and the store keeps those of the last deleted topics. A topic that is renamed to
one of those notes the time, and numbers its versions above the other's. Every version that was saved from the other table
is then from before that time.

A topic that is created with such a name must start at version 0, so it only notes which numbers are ambiguous. In both cases,
Kafka's epochs continue above those of the other topic.
"""

from __future__ import annotations

import json
from dataclasses import replace
from typing import NamedTuple

from jjq.catalog import versions
from jjq.catalog.meta_keys import Meta
from jjq.catalog.rows import Driver, Statements
from jjq.history.epochs import epoch_s, last_epoch_s
from jjq.history.swap_record import SwapRecord
from jjq.history.versions import EARLIER_USE, FORMER_NAMES, TOOK_NAME_AT, EarlierUse
from jjq.model import SWAP, TopicRow, is_hidden

_KEPT_NAMES = 8
_DELETED_CHARACTERS = 16_000  # a few hundred names, each on a line


class _FormerName(NamedTuple):
    until: int
    version: int  # that of the rename or deletion
    name: str
    taken_at: int = 0  # when the topic took that name from another, if it did
    epoch_s: int = 0  # its `last_epoch_s` under that name


def _former_names(topic: TopicRow) -> list[_FormerName]:
    return [_FormerName(*fields) for fields in topic.config.get(FORMER_NAMES, ())]


def _uses_of(reads: Statements | Driver, name: str, except_origin: str | None = None) -> list[_FormerName]:
    """Returns the renames and deletions that have freed a name."""
    quoted = json.dumps(name)
    entries = []
    for topic_id, text in reads.rows("freed_names", key=Meta.DELETED_NAMES.key()):
        if topic_id is None:
            complete_lines = text.split("\n")[:-1]
            entries += [json.loads(line) for line in complete_lines if quoted in line]
            continue
        config = json.loads(text)
        origin = SwapRecord.load(config.get(SWAP, {})).origin or topic_id
        if origin != except_origin:
            entries += config.get(FORMER_NAMES, ())
    freed = [_FormerName(*fields) for fields in entries]
    return [former for former in freed if former.name == name]


def earlier_use(reads: Statements | Driver, name: str) -> EarlierUse:
    """Returns the highest version and epoch of the topics that are known to have had a free name."""
    uses = _uses_of(reads, name)
    next_version = max((former.version for former in uses), default=0)
    issued_s = max((former.epoch_s for former in uses), default=0)
    return EarlierUse(name, next_version, issued_s)


def with_earlier_use(new: TopicRow, earlier: EarlierUse) -> TopicRow:
    """Notes in a new topic that its name has been used, if it has."""
    if not (earlier.next_version or earlier.epoch_s):
        return new
    return replace(new, config=new.config | {EARLIER_USE: list(earlier)})


def first_lineage(new: TopicRow) -> int:
    """Returns the lineage of a new topic. It is 0, unless that would repeat an epoch of the name's earlier topic."""
    issued_s = EarlierUse.load(new.config).epoch_s
    if issued_s < epoch_s(new.created_at, 0):
        return 0
    return issued_s


def record_deletion(tx: Statements, topic: TopicRow, now: int) -> None:
    """Keeps the present and former names of a topic that is being deleted."""
    if is_hidden(topic.name) or topic.config.get("ephemeral"):
        return
    last = versions.latest(tx, topic.origin)
    next_version = last.number + 1 if last else 0
    lineages = [bounds.lineage for bounds in versions.closed_offsets(tx, topic.id)]
    issued_s = last_epoch_s(topic.created_at, lineages)
    names = [_FormerName(now, next_version, topic.name, epoch_s=issued_s), *_former_names(topic)]
    lines = "".join(json.dumps(name) + "\n" for name in names)
    tx.run("add_deleted_names", key=Meta.DELETED_NAMES.key(), lines=lines, characters=_DELETED_CHARACTERS)


def inherit_names(old: TopicRow, new: TopicRow) -> TopicRow:
    """Gives a topic's former names, and the earlier use of its own, to its replacement."""
    inherited = {entry: old.config[entry] for entry in (FORMER_NAMES, EARLIER_USE) if entry in old.config}
    return replace(new, config=new.config | inherited)


def record(tx: Statements, old: TopicRow, new: TopicRow, before: versions.State, after: versions.State) -> TopicRow:
    """Records the version of a rename, and returns the topic to save."""
    own_names = _former_names(old)
    never_used = _FormerName(0, 0, new.name)
    last_use = max((former for former in own_names if former.name == new.name), default=never_used)
    others = [former for former in _uses_of(tx, new.name, new.origin) if former.until > last_use.until]
    lowest = max((former.version for former in others), default=0)
    number = versions.record_rename(tx, new, before, after, lowest)
    issued_s = last_epoch_s(old.created_at, before.lineages)
    own_names.append(_FormerName(new.named_at, number, old.name, old.config.get(TOOK_NAME_AT, 0), issued_s))
    config = new.config | {FORMER_NAMES: [list(former) for former in own_names[-_KEPT_NAMES:]]}
    if others:
        config[TOOK_NAME_AT] = new.named_at
    elif TOOK_NAME_AT in config:
        config[TOOK_NAME_AT] = last_use.taken_at
    return replace(new, config=config)
