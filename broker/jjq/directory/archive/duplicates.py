"""Finds the objects of unarchived segments that share their file with another topic of the same table.

A correction links the files that it reuses, and a redaction links the files that it writes. Neither waits for an upload.
"""

import json
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from jjq.catalog.base import Catalog
from jjq.model import Segment, TopicRow, visible_name
from jjq.storage.bucket import packs
from jjq.storage.reused_files import Fingerprint, fingerprint


class TopicSegment(NamedTuple):
    topic: TopicRow
    partition: int
    segment: Segment

    def file_identity(self) -> tuple[str, int, Fingerprint]:
        """Returns a value that is equal for all segments that share a file."""
        return visible_name(self.topic.name), self.partition, fingerprint(self.segment)


class Duplicates:
    """Compares segments with those of the `topics` that have the same visible name."""

    def __init__(self, catalog: Catalog, topics: Sequence[TopicRow]) -> None:
        self._catalog = catalog
        self._topic_ids_by_name: dict[str, list[str]] = {}
        for topic in topics:
            self._topic_ids_by_name.setdefault(visible_name(topic.name), []).append(topic.id)

    def may_share(self, topic: TopicRow) -> bool:
        return len(self._topic_ids_by_name.get(visible_name(topic.name), ())) > 1

    def find_keys(self, segments: Sequence[TopicSegment]) -> dict[str, str]:
        """Returns, by segment ID, the key of a live upload with the same contents. Skips objects known to be damaged."""
        segments_by_name: dict[str, list[TopicSegment]] = {}
        for entry in segments:
            if self.may_share(entry.topic):
                segments_by_name.setdefault(visible_name(entry.topic.name), []).append(entry)
        keys = {}
        for name, entries in segments_by_name.items():
            keys_by_identity = dict(self._find_uploads(name, entries))
            for entry in entries:
                if key := keys_by_identity.get(entry.file_identity()):
                    keys[entry.segment.uuid] = key
        return keys

    def _find_uploads(
        self, name: str, entries: Sequence[TopicSegment]
    ) -> Iterator[tuple[tuple[str, int, Fingerprint], str]]:
        """Yields the identity and key of one intact upload for each of the entries' files that has one."""
        driver = self._catalog.driver
        missing_identities = {entry.file_identity() for entry in entries}
        rows = driver.rows(
            "uploads_of_equal_length",
            topic_ids=json.dumps(self._topic_ids_by_name[name]),
            partitions=json.dumps(sorted({entry.partition for entry in entries})),
            lengths=json.dumps(sorted({entry.segment.length for entry in entries})),
            max_ts=min(entry.segment.max_ts for entry in entries),
        )
        for key, partition, *contents in rows:
            identity = name, partition, tuple(contents)
            if identity in missing_identities and not driver.row("is_object_damaged", object=packs.object_of(key)):
                missing_identities.remove(identity)
                yield identity, key
