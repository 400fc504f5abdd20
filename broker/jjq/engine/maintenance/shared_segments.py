"""Finds the segments that compaction should leave alone, because a replaced topic has the same files.

Merging them would store their records twice until the replaced topic is gone. A shared file has the same length and
checksums in both topics. A correction takes its files from its predecessor, so the latest replaced topic has all that the
earlier ones share. The copy that a revert has made also has the files of its original.
"""

from collections.abc import Mapping, Sequence

from jjq.engine.maintenance.compaction import SegmentRun
from jjq.model import Segment, TopicRow, replaced_name
from jjq.storage.context import Context

_WORTH_SHARING_BYTES = 512 << 10  # opening a file takes about as long as reading this much

type _Fingerprint = tuple[int, int, int]


def find_latest_replaced_ids(topics: Mapping[str, TopicRow]) -> dict[str, str]:
    """Maps the ID of each current topic to that of its latest replaced topic, if that is among `topics`."""
    ids_by_name = {topic.name: topic.id for topic in topics.values()}
    return {
        topic_id: replaced_id
        for name, topic_id in ids_by_name.items()
        if (replaced_id := ids_by_name.get(replaced_name(name)))
    }


class SharedSegments:
    """Lists a replaced topic's segments at most once, and only if a planned merge might include one of them."""

    def __init__(self, context: Context, topics: Mapping[str, TopicRow]) -> None:
        self._driver = context.catalog.driver
        self._replaced_ids = find_latest_replaced_ids(topics)
        self._fingerprints_by_topic: dict[str, set[_Fingerprint]] = {}

    def find_ids(self, topic: TopicRow, segments: Sequence[Segment], runs: Sequence[SegmentRun]) -> frozenset[str]:
        """Returns the IDs of the shared `segments` that are worth keeping, or none if `runs` endanger no such file."""
        replaced_id = self._replaced_ids.get(topic.id)
        if replaced_id is None or not any(_is_worth_sharing(segment) for run in runs for segment in run.inputs):
            return frozenset()
        if topic.id not in self._fingerprints_by_topic:
            source_ids = [replaced_id, *topic.succession.reverted_topic_ids[-1:]]
            self._fingerprints_by_topic[topic.id] = self._read_fingerprints(source_ids)
        fingerprints = self._fingerprints_by_topic[topic.id]
        return frozenset(segment.uuid for segment in segments if _fingerprint(segment) in fingerprints)

    def _read_fingerprints(self, topic_ids: Sequence[str]) -> set[_Fingerprint]:
        rows = (*self._driver.rows("closed_segments", topic_id=topic_id) for topic_id in topic_ids)
        segments = (Segment(*columns) for _, *columns in rows)
        return {_fingerprint(segment) for segment in segments if _is_worth_sharing(segment)}


def _is_worth_sharing(segment: Segment) -> bool:
    return segment.kind == "arrow" and segment.length >= _WORTH_SHARING_BYTES


def _fingerprint(segment: Segment) -> _Fingerprint:
    return segment.length, segment.crc, segment.meta_crc
