"""A topic's catalog row, and how it relates to the topics that it replaced. Import it from `jjq.model`."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import pyarrow as pa

from jjq.base.names import visible_name
from jjq.config import TopicConfig
from jjq.history.continuation import Continuation
from jjq.history.reverted_topics import RevertedTopic
from jjq.history.stored_config import StoredConfig
from jjq.history.swap_record import DraftRecord, RevertRecord, Succession, Tenure
from jjq.history.topic_state import StoredState


@dataclass(frozen=True, slots=True)
class TopicRow:
    """A topic as the catalog stores it. The user chooses its `settings`, and jjq maintains its `state`."""

    id: str
    name: str
    partitions: int
    stored: StoredConfig
    schema_version: int
    created_at: int
    schema: pa.Schema | None

    @property
    def settings(self) -> TopicConfig:
        return self.stored.settings

    @property
    def state(self) -> StoredState:
        return self.stored.state

    @property
    def tenure(self) -> Tenure:
        return self.stored.state.tenure

    @property
    def succession(self) -> Succession:
        return self.stored.state.succession

    @property
    def continuation(self) -> Continuation | None:
        return self.stored.state.succession.continuation

    @property
    def revert(self) -> RevertRecord:
        return self.stored.state.revert

    @property
    def draft(self) -> DraftRecord:
        return self.stored.state.draft

    def with_settings(self, settings: TopicConfig) -> TopicRow:
        return replace(self, stored=self.stored.with_settings(settings))

    def with_state(self, state: StoredState) -> TopicRow:
        return replace(self, stored=self.stored.with_state(state))

    def with_tenure(self, tenure: Tenure) -> TopicRow:
        return self.with_state(self.state._replace(tenure=tenure))

    def with_succession(self, succession: Succession) -> TopicRow:
        return self.with_state(self.state._replace(succession=succession))

    def with_draft(self, draft: DraftRecord) -> TopicRow:
        return self.with_state(self.state._replace(draft=draft))

    @property
    def has_bases(self) -> bool:
        """Whether rows may be in a base instead of the log."""
        return self.stored.state.had_history

    @property
    def has_snapshots(self) -> bool:
        return bool(self.settings.key) or self.has_bases

    @property
    def named_at(self) -> int:
        """When the topic got its current name."""
        return self.tenure.at or self.created_at

    @property
    def table_id(self) -> str:
        """The ID of the first topic in a series of replacements. It identifies a table across corrections."""
        return self.tenure.origin or self.id

    @property
    def earlier_ids(self) -> Sequence[str]:
        """The IDs of the latest corrected topics that this one continues. To test an ID, use `continues`."""
        continuation = self.continuation
        return continuation.earlier if continuation else ()

    @property
    def numbered_by(self) -> str:
        """The ID of the first topic in a series of corrections that have kept the offsets."""
        continuation = self.continuation
        return continuation.numbered_by if continuation else self.id

    def continues(self, old: TopicRow | str) -> bool:
        """Whether only corrections lie between an earlier topic, or the one with that ID, and this one."""
        old_id = old if isinstance(old, str) else old.id
        continuation = self.continuation
        if continuation is None or old_id == self.id:
            return False
        if continuation.distance(old_id) is not None:
            return True
        # Release 0.10.0 stored only the latest IDs of a series, so recognise older topics by their name and time.
        if isinstance(old, str) or (old.name, old.table_id) != (self.name, self.table_id):
            return False
        return continuation.since <= old.named_at < self.named_at

    def stands_for(self, topic_id: str) -> bool:
        """Whether this is the topic with that ID, or continues it."""
        return topic_id == self.id or self.continues(topic_id)

    @property
    def before_key(self) -> TopicRow | None:
        """The identity of the topic whose rows this one has taken over with a key. Its other fields are not its own."""
        unkeyed_topic = self.succession.before_key
        if unkeyed_topic is None:
            return None
        state = StoredState(succession=Succession(unkeyed_topic.continuation))
        return replace(self, id=unkeyed_topic.id).with_state(state)

    def keeps_offsets_of(self, topic_id: str) -> bool:
        """Whether this is the topic with that ID, or continues it with its offsets."""
        if topic_id == self.id:
            return True
        continuation = self.continuation
        return bool(continuation and continuation.keeps_offsets_of(topic_id))

    def find_copy(self, topic_id: str) -> tuple[str, RevertedTopic] | None:
        """Finds the copy that a revert has made of that topic, if this one is the copy or continues it.

        Returns the copy's ID and the original, whose shifts give offsets in the copy, from before any correction.
        """
        copy_id, originals = self.revert.corrected_copy or (self.id, self.revert.copy_of)
        original = RevertRecord(originals).reverted_topic(topic_id)
        return (copy_id, original) if original is not None and self.keeps_offsets_of(copy_id) else None

    @property
    def last_visible_as(self) -> str | None:
        """The name that a replaced topic had when it was replaced. None if version 0.5.0 renamed it, or repair lost that."""
        return visible_name(self.name) if self.tenure.swapped_at == self.named_at else self.tenure.last_visible_as
