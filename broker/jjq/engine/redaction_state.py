"""Records a topic's last redaction, so that readers drop the records that they buffered before it.

A reader checks that entry before it uses a buffer that is `RECHECK_S` old, and a redaction waits that long before it
returns.
"""

import contextlib
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from jjq.access.erased_times import with_erased_times
from jjq.access.read_point import last_redacted
from jjq.api.topic import Topic
from jjq.engine.topic_log import context_of
from jjq.errors import StoreError, TopicDeleted
from jjq.history.topic_state import ErasedTimes, RedactionRecord
from jjq.model import TopicRow

RECHECK_S = 1.0


def with_redaction(
    row: TopicRow,
    now: int,
    erased_times: Iterable[ErasedTimes],
    keys_end: Mapping[int, int],
    effects: Sequence[dict[str, Any]],
    *,
    finished: bool,
) -> TopicRow:
    """Returns the topic's row with an entry for this redaction.

    `keys_end` has, by partition, the offset after the last record that loses its key but keeps values.
    """
    now = max(now, last_redacted(row) + 1)  # streams rely on the order, even if the clock steps back
    key_end_offsets = [*row.state.redacted.keys_end.items(), *keys_end.items()]
    record = RedactionRecord(
        at=now,
        finished=finished,
        times=with_erased_times(row, erased_times, now if finished else None),
        keys_end=dict(sorted(key_end_offsets)),  # the highest of each partition
        effects=() if finished else effects,  # a repeat cannot find them again, because the keys are gone
    )
    return row.with_state(row.state._replace(redacted=record))


class RedactionWatch:
    """Guards one reader's buffers. `last_state` changes with each redaction that it notices."""

    def __init__(self, topic: Topic) -> None:
        self._topic = topic
        self.last_state = str(topic.row.state.redacted)
        self._due_at = time.monotonic() + RECHECK_S
        self._topic_id = topic.id

    def is_due(self) -> bool:
        return time.monotonic() >= self._due_at

    def must_drop_buffers(self, has_buffers: bool) -> bool:
        """Returns whether a redaction or correction since the last check requires the reader to drop its buffers.

        The catalog is queried only with `has_buffers`.
        """
        started_at = time.monotonic()
        previous_state = self.last_state
        if has_buffers:
            with contextlib.suppress(StoreError, TopicDeleted):  # buffered records are still delivered
                row = context_of(self._topic).catalog.topic_by_id(self._topic.id)
                if (row is None or row.name != self._topic.name) and self._topic._switches == "to consume":
                    self._topic.refresh()  # a correction may have updated buffered rows
                    row = self._topic.row
                if row is not None:
                    self.last_state = str(row.state.redacted) + row.id * (row.id != self._topic_id)
        self._due_at = started_at + RECHECK_S
        return self.last_state != previous_state
