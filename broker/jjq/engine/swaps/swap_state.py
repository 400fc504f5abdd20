"""The state of a topic that a draft was created from, and the preconditions of the swap that compare it."""

from __future__ import annotations

import json
import zlib
from collections.abc import Sequence
from typing import NamedTuple

from jjq.engine.early_closes import CLOSED_EARLY
from jjq.errors import Hint
from jjq.history.continuation import CORRECT
from jjq.history.swap_record import SwapRecord
from jjq.model import PartitionOffsets, TopicRow
from jjq.plans.preconditions import Precondition


class SwapState(NamedTuple):
    """Totals over the partitions are enough, because an end moves back only when its lineage grows."""

    topic_id: str
    definition: int  # a checksum
    records: int | None  # None if appends are no conflict
    lineages: int
    removed: int | None  # the start offsets, which older versions leave out

    @classmethod
    def of(cls, row: TopicRow, offsets: Sequence[PartitionOffsets]) -> SwapState:
        config = {
            name: value for name, value in row.config.items() if name != CLOSED_EARLY
        }  # the swap itself adds that
        definition = zlib.crc32(json.dumps([row.partitions, row.schema_version, config], sort_keys=True).encode())
        records = sum(each.end for each in offsets)
        lineages = sum(each.lineage for each in offsets)
        return cls(row.id, definition, records, lineages, sum(each.start for each in offsets))

    def added_to(self, draft: SwapRecord) -> SwapRecord:
        replaces = [self.definition, [self.topic_id, self.records, self.lineages]]
        return draft._replace(replaces=replaces, removed=self.removed)

    @classmethod
    def seen_by(cls, draft: SwapRecord) -> SwapState | None:
        if draft.replaces is None:
            return None
        definition, (topic_id, records, lineages) = draft.replaces
        return cls(topic_id, definition, None if draft.mode == CORRECT else records, lineages, draft.removed)


def check_state(name: str, seen: SwapState | None, now: SwapState | None) -> None:
    """Raises CommitConflict for the first precondition that fails. None stands for a missing topic."""
    if seen is None or now is None:
        holds = {Precondition.SAME_TOPIC: seen is now}
    else:
        holds = {
            Precondition.SAME_TOPIC: seen.topic_id == now.topic_id,
            Precondition.SAME_DEFINITION: seen.definition == now.definition,
            Precondition.SAME_LINEAGE: seen.lineages == now.lineages,
            Precondition.NO_NEW_RECORDS: seen.records in (None, now.records),
            Precondition.NOT_TRIMMED: seen.removed in (None, now.removed),
        }
    for precondition, is_met in holds.items():
        if not is_met:
            if seen is not None and seen.records is None:
                raise precondition.failed(name)
            raise precondition.failed(name, Hint("stop its writers, and write the replacement again"))
