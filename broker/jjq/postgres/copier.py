"""Copies the sealed files of a shared store for a draft, within the bucket."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from jjq.errors import JjqError
from jjq.postgres.driver import PostgresDriver
from jjq.postgres.sink import Bucket
from jjq.storage.bucket import packs
from jjq.storage.bucket.cold import staged_key
from jjq.storage.reused_files import ReusedFile, copy_objects


class PostgresCopier:
    """Implements `SegmentCopier`."""

    def __init__(self, driver: PostgresDriver, bucket: Bucket) -> None:
        self._driver = driver
        self._bucket = bucket

    def copy(self, source_id: str, reused_files: Sequence[ReusedFile]) -> list[ReusedFile]:
        """Copies files within the bucket, and returns the copies that succeeded, as pending uploads.

        A pack is one object that holds several files. It is copied only if all of its files are reused.
        """
        unpacked_files = [file for file in reused_files if packs.locate_member(file.source.key) is None]
        copies = unpacked_files + self._members_of_complete_packs(reused_files)
        if not copies:
            return []
        keys = [staged_key(file) for file in copies]
        sources = {
            packs.object_of(key): packs.object_of(str(file.source.key)) for key, file in zip(keys, copies, strict=True)
        }
        self._driver.rows(
            "begin_uploads", keys=keys, subjects=[file.uuid for file in copies], sizes=[file.length for file in copies]
        )
        refused_keys = set(sources)
        try:
            refused_keys = copy_objects(self._bucket.objects(), sources)  # the commit checks their lengths
        finally:
            if refused_keys:
                with contextlib.suppress(JjqError):  # pending uploads expire
                    self.discard([file for file in copies if packs.object_of(staged_key(file)) in refused_keys])
        return [file for file in copies if packs.object_of(staged_key(file)) not in refused_keys]

    def _members_of_complete_packs(self, files: Sequence[ReusedFile]) -> list[ReusedFile]:
        """Returns the files whose pack is reused in full, as members of new packs.

        A pack that is only partly reused is left out, because its other members may hold removed values.
        """
        members_by_pack: dict[str, dict[int, ReusedFile]] = {}
        for file in files:
            if (member := packs.locate_member(file.source.key)) is not None:
                members_by_pack.setdefault(member.pack, {})[member.start] = file
        sizes = self._bucket.objects().sizes(members_by_pack) if members_by_pack else {}
        return [
            file
            for pack, members in members_by_pack.items()
            if sum(member.length for member in members.values()) == sizes[pack]
            for file in packs.as_members([members[start] for start in sorted(members)])
        ]

    def record_committed(self, copies: Sequence[ReusedFile]) -> None:
        """Only the database knows the offsets."""

    def discard(self, copies: Sequence[ReusedFile]) -> None:
        self._bucket.discard({file.uuid: staged_key(file) for file in copies})

    def shared_bytes(self, topic_ids: Sequence[str]) -> dict[str, int]:
        return dict.fromkeys(topic_ids, 0)
