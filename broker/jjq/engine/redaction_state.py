"""Records a topic's last redaction, so that readers drop the records that they buffered before it.

A reader checks that entry before it uses a buffer that is `RECHECK_S` old, and a redaction waits that long before it
returns.
"""

from __future__ import annotations

import contextlib
import time
from dataclasses import replace

from jjq.api.topic import Topic
from jjq.engine.topic_log import context_of
from jjq.errors import StoreError, TopicDeleted
from jjq.model import TopicRow

REDACTED = "redacted"  # an entry beside a topic's stored settings
RECHECK_S = 1.0


def marked(row: TopicRow, now: int, *, finished: bool) -> TopicRow:
    return replace(row, config=row.config | {REDACTED: {"at": now, "finished": finished}})


def is_finished(row: TopicRow) -> bool:
    return bool(row.config.get(REDACTED, {}).get("finished", True))


class RedactionWatch:
    """Guards one reader's buffers. `seen` changes with each redaction that it notices."""

    def __init__(self, topic: Topic) -> None:
        self._topic, self.seen = topic, str(topic.row.config.get(REDACTED))
        self._due_at = time.monotonic() + RECHECK_S

    def is_due(self) -> bool:
        return time.monotonic() >= self._due_at

    def check(self, has_buffers: bool) -> bool:
        """Returns whether the buffers must be dropped. Without any, it needs no query."""
        began, before = time.monotonic(), self.seen
        if has_buffers:
            with contextlib.suppress(StoreError, TopicDeleted):  # these do not withhold buffered records
                self.seen = str(context_of(self._topic).topic_row(self._topic.id).config.get(REDACTED))
        self._due_at = began + RECHECK_S
        return self.seen != before
