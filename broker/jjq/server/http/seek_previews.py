"""The response that shows where a subscriber's seek or a group's reset would lead."""

from typing import Any

from jjq.server.http.responses import shape

_MOVE = shape(
    "Move",
    "A partition's position before and after a seek. `old` is null if a group has not committed there.",
    topic=str,
    partition=int,
    old=int | None,
    new=int,
)
SEEK_PREVIEW = shape("SeekPreview", "The partitions that would be set.", moves=[_MOVE])


def move_json(topic: str, partition: int, old: int | None, new: int) -> dict[str, Any]:
    return {"topic": topic, "partition": partition, "old": old, "new": new}
