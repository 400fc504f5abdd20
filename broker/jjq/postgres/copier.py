"""Copies the sealed files of a shared store for a draft, within the bucket."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from jjq.errors import JjqError
from jjq.postgres.driver import PostgresDriver
from jjq.postgres.sink import Bucket
from jjq.storage.bucket import packs
from jjq.storage.bucket.cold import staged_key
from jjq.storage.kept_files import KeptFile, copy_objects


class PostgresCopier:
    """Implements `SegmentCopier`."""

    def __init__(self, driver: PostgresDriver, bucket: Bucket) -> None:
        self._driver = driver
        self._bucket = bucket

    def copy(self, source_id: str, wanted: Sequence[KeptFile]) -> list[KeptFile]:
        copies = [file for file in wanted if packs.part_of(file.source.key) is None] + self._whole_packs(wanted)
        if not copies:
            return []
        keys = [staged_key(file) for file in copies]
        sources = {
            packs.object_of(key): packs.object_of(str(file.source.key)) for key, file in zip(keys, copies, strict=True)
        }
        self._driver.rows(
            "begin_uploads", keys=keys, subjects=[f.uuid for f in copies], sizes=[f.length for f in copies]
        )
        refused = set(sources)
        try:
            refused = copy_objects(self._bucket.objects(), sources)  # the commit checks their lengths
        finally:
            if refused:
                with contextlib.suppress(JjqError):  # pending uploads expire
                    self.discard([file for file in copies if packs.object_of(staged_key(file)) in refused])
        return [file for file in copies if packs.object_of(staged_key(file)) not in refused]

    def _whole_packs(self, wanted: Sequence[KeptFile]) -> list[KeptFile]:
        """The files of the packs that have nothing else, as parts of new packs. Another part may hold removed values."""
        found: dict[str, dict[int, KeptFile]] = {}
        for file in wanted:
            if (part := packs.part_of(file.source.key)) is not None:
                found.setdefault(part.pack, {})[part.start] = file
        sizes = self._bucket.objects().sizes(found) if found else {}
        return [
            file
            for pack, parts in found.items()
            if sum(part.length for part in parts.values()) == sizes[pack]
            for file in packs.as_parts([parts[start] for start in sorted(parts)])
        ]

    def committed(self, copies: Sequence[KeptFile]) -> None:
        """Only the database knows the offsets."""

    def discard(self, copies: Sequence[KeptFile]) -> None:
        self._bucket.discard({file.uuid: staged_key(file) for file in copies})

    def shared_bytes(self, topic_ids: Sequence[str]) -> dict[str, int]:
        return dict.fromkeys(topic_ids, 0)
