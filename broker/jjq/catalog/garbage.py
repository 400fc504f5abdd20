"""The keys of the garbage table. In a directory store, they are paths relative to the store."""

from collections.abc import Iterable

from jjq.model import Segment

STREAM, INDEX, SEALED, JSON = SUFFIXES = (".arrows", ".index", ".arrow", ".json")
TOPICS = "topics"


def topic_key(topic_id: str) -> str:
    return f"{TOPICS}/{topic_id}"


def partition_key(topic_id: str, partition: int) -> str:
    return f"{TOPICS}/{topic_id}/{partition}"


def topic_of(key: str) -> str | None:
    """Returns the ID of the topic to which a path belongs, if any."""
    folder, _, path = key.partition("/")
    return path.partition("/")[0] if folder == TOPICS else None


def file_names(uuid: str, kind: str) -> list[str]:
    """Returns the names of all files of a segment."""
    return [uuid + suffix for suffix in {"arrows": (STREAM, INDEX), "arrow": (SEALED, JSON)}.get(kind, ())]


def segment_keys(topic_id: str, partition: int, segments: Iterable[Segment]) -> list[str]:
    """Returns the keys to mark as garbage when these segments are dropped."""
    prefix = partition_key(topic_id, partition)
    return [f"{prefix}/{name}" for segment in segments for name in file_names(segment.uuid, segment.kind)]
