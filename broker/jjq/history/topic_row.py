"""A topic's catalog row, and how it relates to the topics that it replaced. Import it from `jjq.model`."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import pyarrow as pa

from jjq.base.names import visible_name
from jjq.history.reverted_topics import RevertedTopic
from jjq.history.swap_record import SwapRecord

SWAP = "swap"  # an entry beside the stored settings of a topic that is hidden or has changed its name


@dataclass(frozen=True, slots=True)
class TopicRow:
    """A topic as the catalog stores it. `config` has its settings and the record of its last swap."""

    id: str
    name: str
    partitions: int
    config: dict[str, Any]
    schema_version: int
    created_at: int
    schema: pa.Schema | None

    @property
    def swap(self) -> SwapRecord:
        return SwapRecord.load(self.config.get(SWAP, {}))

    @property
    def named_at(self) -> int:
        """When the topic got its current name."""
        return self.swap.at or self.created_at

    @property
    def table_id(self) -> str:
        """The ID of the first topic in a series of replacements. It identifies a table across corrections."""
        return self.swap.origin or self.id

    @property
    def earlier_ids(self) -> Sequence[str]:
        """The IDs of the latest corrected topics that this one continues. To test an ID, use `continues`."""
        continuation = self.swap.continuation
        return continuation.earlier if continuation else ()

    @property
    def numbered_by(self) -> str:
        """The ID of the first topic in a series of corrections that have kept the offsets."""
        continuation = self.swap.continuation
        return continuation.numbered_by if continuation else self.id

    def continues(self, old: TopicRow | str) -> bool:
        """Whether only corrections lie between an earlier topic, or the one with that ID, and this one."""
        old_id = old if isinstance(old, str) else old.id
        continuation = self.swap.continuation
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
        if not self.swap.before_key:
            return None
        topic_id, continues = self.swap.before_key
        return replace(self, id=topic_id, config={SWAP: {"continues": continues}})

    def keeps_offsets_of(self, topic_id: str) -> bool:
        """Whether this is the topic with that ID, or continues it with its offsets."""
        if topic_id == self.id:
            return True
        continuation = self.swap.continuation
        return bool(continuation and continuation.keeps_offsets_of(topic_id))

    def find_copy(self, topic_id: str) -> tuple[str, RevertedTopic] | None:
        """Finds the copy that a revert has made of that topic, if this one is the copy or continues it.

        Returns the copy's ID and the original, whose shifts give offsets in the copy, from before any correction.
        """
        copy_id, originals = self.swap.corrected_copy or (self.id, self.swap.copy_of)
        original = SwapRecord(copy_of=originals).reverted_topic(topic_id)
        return (copy_id, original) if original is not None and self.keeps_offsets_of(copy_id) else None

    @property
    def last_visible_as(self) -> str | None:
        """The name that a replaced topic had when it was replaced. None if version 0.5.0 renamed it, or repair lost that."""
        return visible_name(self.name) if self.swap.swapped_at == self.named_at else self.swap.last_visible_as
