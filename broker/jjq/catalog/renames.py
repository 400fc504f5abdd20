"""Records renames, so that a reader with only a name and a version notices that another table has taken that name.

A renamed topic keeps its former names, and the store keeps those of the last deleted topics. A topic that is renamed to
one of those records the time, and numbers its versions above the other's. Every version that was saved from the other
table is then from before that time.

A topic that is created with such a name must start at version 0, so it only records which numbers are ambiguous. In
both cases, Kafka's epochs continue above those of the other topic.
"""

import json
from dataclasses import replace
from typing import NamedTuple

from jjq.catalog import versions
from jjq.catalog.meta_keys import Meta
from jjq.catalog.rows import Driver, Statements
from jjq.history.epochs import epoch_s, last_epoch_s
from jjq.history.swap_record import SwapRecord
from jjq.history.versions import EARLIER_USE, FORMER_NAMES, TOOK_NAME_AT, EarlierNameUse
from jjq.model import SWAP, TopicRow, is_hidden

_INHERITED = (FORMER_NAMES, EARLIER_USE, TOOK_NAME_AT)
_MAX_FORMER_NAMES = 8
_DELETED_CHARACTERS = 16_000  # a few hundred names, each on a line


class _FormerName(NamedTuple):
    until: int
    version: int  # that of the rename or deletion
    name: str
    taken_at: int = 0  # when the topic took that name from another, if it did
    epoch_s: int = 0  # its `last_epoch_s` under that name


def _former_names(topic: TopicRow) -> list[_FormerName]:
    return [_FormerName(*fields) for fields in topic.config.get(FORMER_NAMES, ())]


def _uses_of(reads: Statements | Driver, name: str, except_table_id: str | None = None) -> list[_FormerName]:
    """Returns the renames and deletions that have freed a name."""
    quoted_name = json.dumps(name)
    entries = []
    for topic_id, text in reads.rows("freed_names", key=Meta.DELETED_NAMES.key()):
        # The row without a topic ID lists the names of deleted topics. Its last line may have been cut short.
        if topic_id is None:
            complete_lines = text.split("\n")[:-1]
            entries += [json.loads(line) for line in complete_lines if quoted_name in line]
            continue
        config = json.loads(text)
        table_id = SwapRecord.load(config.get(SWAP, {})).origin or topic_id
        if table_id != except_table_id:
            entries += config.get(FORMER_NAMES, ())
    freed_names = [_FormerName(*fields) for fields in entries]
    return [use for use in freed_names if use.name == name]


def earlier_use(reads: Statements | Driver, name: str) -> EarlierNameUse:
    """Returns the highest version and epoch of the topics that are known to have had a free name."""
    uses = _uses_of(reads, name)
    next_version = max((use.version for use in uses), default=0)
    issued_s = max((use.epoch_s for use in uses), default=0)
    return EarlierNameUse(name, next_version, issued_s)


def with_earlier_use(topic: TopicRow, use: EarlierNameUse) -> TopicRow:
    """Records in a new topic that its name has been used, if it has."""
    if not (use.next_version or use.epoch_s):
        return topic
    return replace(topic, config=topic.config | {EARLIER_USE: list(use)})


def first_lineage(topic: TopicRow) -> int:
    """Returns the lineage of a new topic. It is 0, unless that would repeat an epoch of the name's earlier topic."""
    issued_s = EarlierNameUse.load(topic.config).epoch_s
    if issued_s < epoch_s(topic.created_at, 0):
        return 0
    return issued_s


def record_deletion(tx: Statements, topic: TopicRow, now: int) -> None:
    """Records the current and former names of a topic that is being deleted, so that their reuse can be detected."""
    if is_hidden(topic.name) or topic.config.get("ephemeral"):
        return
    last_version = versions.find_latest(tx, topic.table_id)
    next_version = last_version.number + 1 if last_version else 0
    lineages = [bounds.lineage for bounds in versions.closed_offsets(tx, topic.id)]
    issued_s = last_epoch_s(topic.created_at, lineages)
    names = [_FormerName(now, next_version, topic.name, epoch_s=issued_s), *_former_names(topic)]
    lines = "".join(json.dumps(name) + "\n" for name in names)
    tx.run("add_deleted_names", key=Meta.DELETED_NAMES.key(), lines=lines, characters=_DELETED_CHARACTERS)


def inherit_names(old_topic: TopicRow, new_topic: TopicRow) -> TopicRow:
    """Gives a topic's former names, and the earlier use of its own, to its replacement."""
    settings = {key: old_topic.config[key] for key in _INHERITED if key in old_topic.config}
    return replace(new_topic, config=new_topic.config | settings)


def record_rename(
    tx: Statements,
    old_topic: TopicRow,
    new_topic: TopicRow,
    before: versions.VersionState,
    after: versions.VersionState,
) -> TopicRow:
    """Records the table version of a rename, and returns `new_topic` with its updated list of former names.

    If another table has had the new name since this topic last did, the version numbers continue after that table's,
    and the topic records when it took the name.
    """
    own_names = _former_names(old_topic)
    never_used = _FormerName(0, 0, new_topic.name)
    last_use = max((use for use in own_names if use.name == new_topic.name), default=never_used)
    other_uses = [use for use in _uses_of(tx, new_topic.name, new_topic.table_id) if use.until > last_use.until]
    min_version = max((use.version for use in other_uses), default=0)
    number = versions.record_rename(tx, new_topic, before, after, min_version)
    issued_s = last_epoch_s(old_topic.created_at, before.lineages)
    own_names.append(
        _FormerName(new_topic.named_at, number, old_topic.name, old_topic.config.get(TOOK_NAME_AT, 0), issued_s)
    )
    config = new_topic.config | {FORMER_NAMES: [list(use) for use in own_names[-_MAX_FORMER_NAMES:]]}
    if other_uses:
        config[TOOK_NAME_AT] = new_topic.named_at
    elif TOOK_NAME_AT in config:
        config[TOOK_NAME_AT] = last_use.taken_at
    return replace(new_topic, config=config)
