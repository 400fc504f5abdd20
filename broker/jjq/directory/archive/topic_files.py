"""The topic files in the cold store, from which a restore takes each topic's name, settings and first offsets.

A swap reaches these files only after the records that it made visible have been uploaded. Until then, a restore gives
the topics that were there before.
"""

import json
from collections.abc import Callable, Collection
from pathlib import Path

from jjq.base import filesystem
from jjq.catalog.base import Catalog
from jjq.catalog.meta_keys import Meta
from jjq.directory import layout, topic_file
from jjq.directory.archive import alias_manifests, safeguards
from jjq.format.codec import crc32c
from jjq.model import DRAFT_PREFIX, TopicRow, is_hidden, is_id
from jjq.storage.bucket import cold

# Keys in the catalog's meta table. By topic ID, they have the checksum of each uploaded file, and the name in it.
SAVED_TOPICS = Meta.COLD_TOPICS.key()
_SAVED_NAMES = Meta.COLD_NAMES.key()
_MAX_PROBED = 16  # topics whose files are looked up singly, rather than listed with those of the dormant topics


class TopicFiles:
    """The files of the `topics` that were awake at one moment of a maintenance run. Dormant topics keep theirs."""

    def __init__(self, root: Path, catalog: Catalog, settings: cold.ColdSettings, topics: Collection[TopicRow]) -> None:
        self._root = root
        self._catalog = catalog
        self._objects = settings.objects()
        self._seed = crc32c(f"{settings.url} {settings.token}".encode())  # a new bucket or owner saves all topics again
        self._topics = {topic.id: topic for topic in topics}
        self.saved_crcs: dict[str, int | None] = json.loads(catalog.meta(SAVED_TOPICS) or "{}")
        self._saved_names: dict[str, str] = json.loads(catalog.meta(_SAVED_NAMES) or "{}")
        self._renamed_ids = {
            topic.id for topic in topics if topic.tenure.at and self._saved_names.get(topic.id) != topic.name
        }
        # A replaced topic that was never archived under its name counts too, because a revert can bring it back.
        self.incoming_ids = {
            topic_id
            for topic_id in self._renamed_ids
            if not is_hidden(self._topics[topic_id].name)
            or self._saved_names.get(topic_id, DRAFT_PREFIX).startswith(DRAFT_PREFIX)
        }

    def save(self, *, thorough: bool, with_swaps: bool) -> set[str]:
        """Uploads the topic files that have changed, and deletes those of deleted topics.

        Returns the IDs of the topics whose files are now current. A topic's manifest is written before its file, and
        deleted after it.

        `thorough` also lists the bucket to find missing files. A topic is deferred while one of its base snapshots is
        unarchived. Without `with_swaps`, so are renamed and deleted topics, and the topics that took their names.
        """
        topics = self._topics
        dormant_ids = self._find_dormant_ids()
        dormant_crcs = {topic_id: crc for topic_id, crc in self.saved_crcs.items() if topic_id in dormant_ids}
        saved_crcs = {topic_id: crc for topic_id, crc in self.saved_crcs.items() if topic_id not in dormant_ids}
        extra_fields = safeguards.describe(self._root, self._catalog, topics.values())
        if grace_us := self._catalog.meta(cold.GRACE):
            extra_fields = {topic_id: fields | {cold.GRACE: int(grace_us)} for topic_id, fields in extra_fields.items()}
        texts = {
            topic_id: topic_file.for_archive(self._catalog, topic, extra_fields[topic_id])
            for topic_id, topic in topics.items()
        }
        current_crcs = {topic_id: crc32c(text, self._seed) for topic_id, text in texts.items()}
        deferred_ids = {
            snapshot.topic_id for snapshot in self._catalog.snapshots.base_snapshots() if snapshot.key is None
        }
        if thorough:
            probed_ids = saved_crcs.keys() | topics.keys()
            may_probe = bool(dormant_ids) and len(probed_ids) <= _MAX_PROBED
            listed_ids = self._list_ids(cold.TOPICS, _topic_file_key, probed_ids if may_probe else None) - dormant_ids
            saved_crcs |= dict.fromkeys(saved_crcs.keys() - listed_ids)
            unknown_ids = listed_ids - saved_crcs.keys() - topics.keys()
            saved_crcs |= dict.fromkeys(filter(self._is_abandoned, unknown_ids))
            manifest_ids = self._list_ids(
                alias_manifests.MANIFESTS, alias_manifests.manifest_key, probed_ids if may_probe else None
            )
            self._check_manifests(listed_ids, manifest_ids - dormant_ids)
        if not with_swaps:
            deferred_ids |= self._renamed_ids | (saved_crcs.keys() - topics.keys())
            reserved_names = {self._saved_names.get(topic_id) for topic_id in deferred_ids}
            deferred_ids |= {topic_id for topic_id, topic in topics.items() if topic.name in reserved_names}
        changed_ids = {
            topic_id
            for topic_id in (saved_crcs | current_crcs).keys() - deferred_ids
            if topic_id not in current_crcs or saved_crcs.get(topic_id) != current_crcs[topic_id]
        }
        if changed_ids:
            # The checksums of the changed files are unknown until their uploads finish.
            self._catalog.set_meta(SAVED_TOPICS, json.dumps(dormant_crcs | saved_crcs | dict.fromkeys(changed_ids)))
            # A topic has all its aliases by the time of its swap. The archiver lists those that it adds itself.
            for topic_id in sorted(changed_ids & texts.keys()):
                if topic_id in self.incoming_ids or saved_crcs.get(topic_id) is None:
                    alias_manifests.save(self._catalog, self._objects, topic_id)
            # A name's new holder goes first, so that an interruption never leaves the name without a topic.
            new_holder_ids = {
                topic_id for topic_id in changed_ids & self.incoming_ids if not is_hidden(topics[topic_id].name)
            }
            for topic_ids in (new_holder_ids, changed_ids & texts.keys() - new_holder_ids):
                list(
                    self._objects.map(
                        lambda key: self._objects.put(_topic_file_key(key), texts[key]), sorted(topic_ids)
                    )
                )
            deleted_ids = sorted(changed_ids - texts.keys())
            self._objects.delete_many(map(_topic_file_key, deleted_ids))
            self._objects.delete_many(map(alias_manifests.manifest_key, deleted_ids))
            self._catalog.set_meta(
                SAVED_TOPICS,
                json.dumps(dormant_crcs | current_crcs | {key: saved_crcs.get(key) for key in deferred_ids}),
            )
        unchanged_ids = deferred_ids | dormant_ids
        names = {topic_id: topic.name for topic_id, topic in topics.items() if topic_id not in deferred_ids}
        names |= {topic_id: name for topic_id, name in self._saved_names.items() if topic_id in unchanged_ids}
        if names != self._saved_names:
            self._catalog.set_meta(_SAVED_NAMES, json.dumps(names))
        return topics.keys() - deferred_ids

    def _find_dormant_ids(self) -> set[str]:
        """Returns the dormant topics. It reads their IDs only if a count shows that some other topic is absent too."""
        absent_ids = self.saved_crcs.keys() - self._topics.keys()
        if self._catalog.dormant.counts().dormant == len(absent_ids):
            return absent_ids
        return self._catalog.dormant.ids()

    def _list_ids(self, folder: str, key_of: Callable[[str], str], probed_ids: set[str] | None) -> set[str]:
        """Returns the topics that have a file in a folder of the bucket: all of them, or those among `probed_ids`."""
        if probed_ids is None:
            return {Path(key).stem for key in self._objects.list(folder)}
        sizes = self._objects.sizes(map(key_of, probed_ids))
        return {topic_id for topic_id in probed_ids if sizes[key_of(topic_id)] is not None}

    def _is_abandoned(self, topic_id: str) -> bool:
        """Whether an unknown topic file belongs to one of this store's tables, and would take its name in a restore.

        The bucket's earlier owner leaves such a file if it corrected a table after the backup that has now adopted it.
        """
        if not is_id(topic_id) or filesystem.exists(
            self._root / layout.topic_key(topic_id)
        ):  # the catalog may be outdated
            return False
        text = self._objects.get_many([_topic_file_key(topic_id)])[_topic_file_key(topic_id)]
        body = layout.from_json(text or b"", require_checksum=True)
        file = None if body is None else topic_file.parse(topic_file.from_archive(body), topic_id)
        table_ids = {topic.table_id for topic in self._topics.values() if not is_hidden(topic.name)}
        return file is not None and file.row.table_id in table_ids

    def _check_manifests(self, listed_ids: set[str], manifest_ids: set[str]) -> None:
        """Replaces missing manifests and the damaged ones of current topics, and deletes those without a topic.

        `listed_ids` has the topics whose files are in the bucket, and `manifest_ids` those with a manifest.
        """
        unused_ids = sorted(filter(is_id, manifest_ids - listed_ids - self._topics.keys()))
        self._objects.delete_many(map(alias_manifests.manifest_key, unused_ids))
        for topic_id in sorted((listed_ids & self._topics.keys()) - self.incoming_ids):
            if topic_id not in manifest_ids or not is_hidden(self._topics[topic_id].name):
                alias_manifests.save(self._catalog, self._objects, topic_id)


def _topic_file_key(topic_id: str) -> str:
    return f"{cold.TOPICS}/{topic_id}{cold.SIDECAR}"
