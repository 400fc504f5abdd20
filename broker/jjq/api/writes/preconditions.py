"""The conditions under which a write commits. `CommitConflict` names the failed one in its field `precondition`."""

from __future__ import annotations

import enum

from jjq.errors import CommitConflict, Hint

_READ_AGAIN = Hint("read the topic again, and repeat the write", spark="run the statement again")


class Precondition(enum.Enum):
    """Each value says what happened to the topic if the condition fails."""

    # Swap
    SAME_TOPIC = "was created, deleted or replaced"
    SAME_DEFINITION = "had its columns or settings changed"
    NO_NEW_RECORDS = "gained records"
    # ChangeRows
    KEYS_UNCHANGED = "had its key {key} changed by another writer"
    NOT_EMPTIED = "was emptied"
    HISTORY_KEPT = "no longer has the history of the changes made"
    # Both
    SAME_LINEAGE = "may have lost records in a failover, restore or power cut"

    def failed(self, topic: str, hint: Hint = _READ_AGAIN, **values: str) -> CommitConflict:
        return CommitConflict(
            f"topic {topic!r} {self.value.format(**values)} after it was read, so nothing was written",
            hint=hint,
            topic=topic,
            precondition=self.name.lower(),
        )
