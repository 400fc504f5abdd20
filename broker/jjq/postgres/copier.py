"""Gives a draft in a shared store aliases for the sealed files of another topic. It makes no request to the bucket."""

from collections.abc import Sequence
from dataclasses import replace

from jjq.postgres.driver import PostgresDriver
from jjq.postgres.sink import Bucket
from jjq.storage.bucket.packs import alias_key
from jjq.storage.reused_files import ReusedFile


class PostgresCopier:
    """Implements `SegmentCopier`."""

    def __init__(self, driver: PostgresDriver, bucket: Bucket) -> None:
        self._driver = driver
        self._bucket = bucket

    def copy(self, source_id: str, reused_files: Sequence[ReusedFile]) -> list[ReusedFile]:
        """Adds a pending alias for each file that is still live, in one statement, and returns those files.

        A pack that is only partly reused is left out, because its other members may hold removed values.
        """
        files = [
            replace(file, key=alias_key(file.source.key, file.topic_id, file.uuid))
            for file in reused_files
            if file.source.key is not None
        ]
        if not files:
            return []
        rows = self._driver.rows(
            "add_aliases",
            keys=[file.key for file in files],
            sources=[file.source.key for file in files],
            subjects=[file.uuid for file in files],
            sizes=[file.length for file in files],
        )
        added_keys = {key for (key,) in rows}
        return [file for file in files if file.key in added_keys]

    def record_committed(self, copies: Sequence[ReusedFile]) -> None:
        """Only the database knows the offsets."""

    def discard(self, copies: Sequence[ReusedFile]) -> None:
        self._bucket.discard({file.uuid: str(file.key) for file in copies})

    def shared_bytes(self, topic_ids: Sequence[str]) -> dict[str, int]:
        rows = self._driver.rows("shared_segment_bytes", topic_ids=list(topic_ids)) if topic_ids else []
        return dict.fromkeys(topic_ids, 0) | dict(rows)
