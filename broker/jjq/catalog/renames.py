"""Records renames, so that a reader with only a name and a version notices that another table has taken that name.

A renamed topic keeps its former names, and the store keeps those of the last deleted topics. A topic that is renamed to
one of those records the time, and numbers its versions above the other's. Every version that was saved from the other
table is then from before that time.

A topic that is created with such a name must start at version 0, so it only records which numbers are ambiguous. In
both cases, Kafka's epochs continue above those of the other topic.
"""

import json

from jjq.catalog import versions
from jjq.catalog.meta_keys import Meta
from jjq.catalog.rows import Driver, Statements
from jjq.history.epochs import epoch_s, last_epoch_s
from jjq.history.stored_config import StoredConfig
from jjq.history.topic_state import EarlierNameUse, FormerName
from jjq.model import TopicRow, is_hidden

_MAX_FORMER_NAMES = 8
_DELETED_CHARACTERS = 16_000  # a few hundred names, each on a line


def _uses_of(reads: Statements | Driver, name: str, except_table_id: str | None = None) -> list[FormerName]:
    """Returns the renames and deletions that have freed a name."""
    quoted_name = json.dumps(name)
    freed_names = list[FormerName]()
    for topic_id, text in reads.rows("freed_names", key=Meta.DELETED_NAMES.key()):
        # The row without a topic ID lists the names of deleted topics. Its last line may have been cut short.
        if topic_id is None:
            complete_lines = text.split("\n")[:-1]
            freed_names += [FormerName(*json.loads(line)) for line in complete_lines if quoted_name in line]
            continue
        state = StoredConfig.parse(text).state
        if (state.tenure.origin or topic_id) != except_table_id:
            freed_names += state.former_names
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
    return topic.with_state(topic.state._replace(earlier_use=use))


def first_lineage(topic: TopicRow) -> int:
    """Returns the lineage of a new topic. It is 0, unless that would repeat an epoch of the name's earlier topic."""
    issued_s = topic.state.earlier_use.epoch_s
    if issued_s < epoch_s(topic.created_at, 0):
        return 0
    return issued_s


def record_deletion(tx: Statements, topic: TopicRow, now: int) -> None:
    """Records the current and former names of a topic that is being deleted, so that their reuse can be detected."""
    if is_hidden(topic.name) or topic.settings.ephemeral:
        return
    last_version = versions.find_latest(tx, topic.table_id)
    next_version = last_version.number + 1 if last_version else 0
    lineages = [bounds.lineage for bounds in versions.closed_offsets(tx, topic.id)]
    issued_s = last_epoch_s(topic.created_at, lineages)
    names = [FormerName(now, next_version, topic.name, epoch_s=issued_s), *topic.state.former_names]
    lines = "".join(json.dumps(name) + "\n" for name in names)
    tx.run("add_deleted_names", key=Meta.DELETED_NAMES.key(), lines=lines, characters=_DELETED_CHARACTERS)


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
    own_names = list(old_topic.state.former_names)
    never_used = FormerName(0, 0, new_topic.name)
    last_use = max((use for use in own_names if use.name == new_topic.name), default=never_used)
    other_uses = [use for use in _uses_of(tx, new_topic.name, new_topic.table_id) if use.until > last_use.until]
    min_version = max((use.version for use in other_uses), default=0)
    number = versions.record_rename(tx, new_topic, before, after, min_version)
    issued_s = last_epoch_s(old_topic.created_at, before.lineages)
    own_names.append(FormerName(new_topic.named_at, number, old_topic.name, old_topic.state.took_name_at, issued_s))
    took_name_at = new_topic.named_at if other_uses else last_use.taken_at
    state = new_topic.state._replace(former_names=own_names[-_MAX_FORMER_NAMES:], took_name_at=took_name_at)
    return new_topic.with_state(state)
