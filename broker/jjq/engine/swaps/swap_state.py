"""The state of a topic that a draft was created from, and the preconditions of the swap that compare it."""

import json
import zlib
from collections.abc import Sequence
from typing import NamedTuple

from jjq.errors import Hint
from jjq.history.continuation import CORRECT
from jjq.history.swap_record import DraftRecord
from jjq.model import PartitionOffsets, TopicRow
from jjq.plans.preconditions import Precondition


class SwapState(NamedTuple):
    """What a swap compares of a topic. Sums are enough, because an end offset falls only when its lineage grows."""

    topic_id: str
    definition: int  # a checksum
    end_sum: int | None  # None if appends are no conflict
    lineage_sum: int
    start_sum: int | None  # older versions leave it out

    @classmethod
    def of(cls, row: TopicRow, offsets: Sequence[PartitionOffsets]) -> SwapState:
        # The swap itself adds `closed_early`, and takes over `kafka_routed`, so neither counts as a change.
        config = row.stored.with_state(row.state._replace(closed_early=None, kafka_routed=False)).entries
        definition = zlib.crc32(json.dumps([row.partitions, row.schema_version, config], sort_keys=True).encode())
        end_sum = sum(bounds.end for bounds in offsets)
        lineage_sum = sum(bounds.lineage for bounds in offsets)
        return cls(row.id, definition, end_sum, lineage_sum, sum(bounds.start for bounds in offsets))

    def added_to(self, draft: DraftRecord) -> DraftRecord:
        replaces = [self.definition, [self.topic_id, self.end_sum, self.lineage_sum]]
        return draft._replace(replaces=replaces, removed=self.start_sum)

    @classmethod
    def seen_by(cls, draft: DraftRecord) -> SwapState | None:
        if draft.replaces is None:
            return None
        definition, (topic_id, end_sum, lineage_sum) = draft.replaces
        return cls(topic_id, definition, None if draft.mode == CORRECT else end_sum, lineage_sum, draft.removed)


def check_state(name: str, expected_state: SwapState | None, current_state: SwapState | None) -> None:
    """Raises CommitConflict for the first precondition that fails. None stands for a missing topic."""
    if expected_state is None or current_state is None:
        outcomes = {Precondition.SAME_TOPIC: expected_state is current_state}
    else:
        outcomes = {
            Precondition.SAME_TOPIC: expected_state.topic_id == current_state.topic_id,
            Precondition.SAME_DEFINITION: expected_state.definition == current_state.definition,
            Precondition.SAME_LINEAGE: expected_state.lineage_sum == current_state.lineage_sum,
            Precondition.NO_NEW_RECORDS: expected_state.end_sum in (None, current_state.end_sum),
            Precondition.NOT_TRIMMED: expected_state.start_sum in (None, current_state.start_sum),
        }
    for precondition, is_met in outcomes.items():
        if not is_met:
            if expected_state is not None and expected_state.end_sum is None:
                raise precondition.conflict(name)
            raise precondition.conflict(name, Hint("stop its writers, and write the replacement again"))
