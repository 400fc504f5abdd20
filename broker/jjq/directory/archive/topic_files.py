"""The topic files in the cold store, from which a restore takes each topic's name, settings and first offsets.

A swap reaches these files only after the records that it made visible have been uploaded. Until then, a restore gives
the topics that were there before.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from pathlib import Path

from jjq.catalog.base import Catalog
from jjq.catalog.meta_keys import Meta
from jjq.directory import topic_file
from jjq.directory.archive import safeguards
from jjq.format.codec import crc32c
from jjq.model import DRAFT, TopicRow, is_hidden
from jjq.storage.bucket import cold

# Keys in the catalog's meta table. By topic ID, they have the checksum of each uploaded file, and the name in it.
SAVED_TOPICS = Meta.COLD_TOPICS.key()
_SAVED_NAMES = Meta.COLD_NAMES.key()


class TopicFiles:
    """The files of the `topics` that existed at one moment of a maintenance run."""

    def __init__(self, root: Path, catalog: Catalog, settings: cold.Settings, topics: Collection[TopicRow]) -> None:
        self._root = root
        self._catalog = catalog
        self._objects = settings.objects()
        self._seed = crc32c(f"{settings.url} {settings.token}".encode())  # a new bucket or owner saves all topics again
        self._topics = {topic.id: topic for topic in topics}
        self.saved: dict[str, int | None] = json.loads(catalog.meta(SAVED_TOPICS) or "{}")
        self._names: dict[str, str] = json.loads(catalog.meta(_SAVED_NAMES) or "{}")
        self._moved = {topic.id for topic in topics if topic.swap.at and self._names.get(topic.id) != topic.name}
        # A replaced topic that was never archived under its name counts too, because a revert can bring it back.
        self.incoming = {
            key
            for key in self._moved
            if not is_hidden(self._topics[key].name) or self._names.get(key, DRAFT).startswith(DRAFT)
        }

    def save(self, *, thorough: bool, with_swaps: bool) -> None:
        """Uploads the files that have changed or are missing, and deletes those of deleted topics."""
        topics = self._topics
        saved = dict(self.saved)
        extra = safeguards.describe(self._root, self._catalog, topics.values())
        if grace_us := self._catalog.meta(cold.GRACE):
            extra = {key: fields | {cold.GRACE: int(grace_us)} for key, fields in extra.items()}
        texts = {key: topic_file.for_archive(self._catalog, topic, extra[key]) for key, topic in topics.items()}
        wanted = {key: crc32c(text, self._seed) for key, text in texts.items()}
        held = {each.topic_id for each in self._catalog.snapshots.bases() if each.key is None}
        if not with_swaps:
            held |= self._moved | (saved.keys() - topics.keys())
            taken = {self._names.get(key) for key in held}
            held |= {key for key, topic in topics.items() if topic.name in taken}
        if thorough:
            saved |= dict.fromkeys(saved.keys() - {Path(key).stem for key in self._objects.list(cold.TOPICS)})
        changed = {key for key in (saved | wanted).keys() - held if key not in wanted or saved.get(key) != wanted[key]}
        if changed:
            self._catalog.set_meta(SAVED_TOPICS, json.dumps(saved | dict.fromkeys(changed)))  # unknown until finished
            # A name's new holder goes first, so that an interruption never leaves the name without a topic.
            first = {key for key in changed & self.incoming if not is_hidden(topics[key].name)}
            for keys in (first, changed & texts.keys() - first):
                list(self._objects.map(lambda key: self._objects.put(_key(key), texts[key]), sorted(keys)))
            self._objects.delete_many(map(_key, sorted(changed - texts.keys())))
            self._catalog.set_meta(SAVED_TOPICS, json.dumps(wanted | {key: saved.get(key) for key in held}))
        names = {key: topic.name for key, topic in topics.items() if key not in held}
        names |= {key: name for key, name in self._names.items() if key in held}
        if names != self._names:
            self._catalog.set_meta(_SAVED_NAMES, json.dumps(names))


def _key(topic_id: str) -> str:
    return f"{cold.TOPICS}/{topic_id}{cold.SIDECAR}"
