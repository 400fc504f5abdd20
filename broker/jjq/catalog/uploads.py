"""Catalog rows of the files in object storage.

Every upload has a new key, and its `pending` row exists before the first byte is sent. The row becomes `live` when
readers may use the object, and `dead` in the transaction that drops its subject: a segment or a large object. A dead
row never becomes live.

Topics share an object through aliases, which are further rows; see `storage/bucket/packs.py`. A new alias needs a live
row, and an object is deleted only when all of its rows have been dead for the grace period. Times are in microseconds.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from jjq.catalog.rows import Driver, Statements, transaction
from jjq.model import Segment


class LocalObject(NamedTuple):
    """A large object that is on local disk, and one topic that refers to it."""

    digest: str
    length: int
    appended_at: int
    key: str | None
    topic_id: str


class Alias(NamedTuple):
    """A further row, with the key `key`, for the object of the row `source_key`."""

    key: str
    subject: str
    source_key: str
    evicted: bool


class SegmentUpload(NamedTuple):
    """The live row of a segment. `file_key` is equal for a row and its aliases."""

    file_key: str
    length: int
    evicted: bool


class Tiers(NamedTuple):
    """Where files are stored. An archived file that still has a local copy counts as both local and cold."""

    local_bytes: int
    cold_bytes: int
    backlog_bytes: int
    backlog_files: int


class UploadCatalog:
    """Available as `Catalog.uploads`. Each method is one transaction."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def _run_update(self, query: str, **values: object) -> int:
        """Runs one statement.

        Each statement checks the state of the rows that it changes, so uploads need not exclude each other.
        """
        scope = f"upload {values.get('key') or values.get('subject')}"
        return self._driver.scoped(scope).run(query, durable=True, now=self._driver.now_us(), **values)

    def begin(self, key: str, subject: str, size: int, *, evicted: bool = False) -> None:
        """Records an upload that is about to start. `evicted` means that no local copy is kept."""
        self._run_update("add_upload", key=key, subject=subject, state="pending", bytes=size, evicted=int(evicted))

    @transaction
    def begin_aliases(self, aliases: Sequence[Alias], pending_since: int) -> set[str]:
        """Adds a pending row for each alias whose source is still live. Returns the keys of those rows."""
        if not aliases:
            return set()
        with self._driver.write(durable=True) as tx:
            return _add_pending_aliases(tx, aliases, pending_since)

    @transaction
    def add_aliases(self, aliases: Sequence[Alias]) -> set[str]:
        """Like `begin_aliases` followed by `finish`. Returns the keys of the rows that became live."""
        with self._driver.write(durable=True) as tx:
            keys = _add_pending_aliases(tx, aliases, self._driver.now_us())
            return {key for key in keys if tx.run("finish_upload", key=key)}

    @transaction
    def abort(self, keys: Sequence[str]) -> None:
        """Marks those of the uploads that are still pending as dead."""
        if keys:
            now = self._driver.now_us()
            with self._driver.write(durable=True) as tx:
                tx.run_many("abort_upload", [{"key": key, "now": now} for key in keys])

    def pending_keys(self) -> list[str]:
        return [key for (key,) in self._driver.rows("pending_uploads")]

    def finish(self, key: str) -> bool:
        """Makes an upload live. Returns False if it is not pending, or its subject is gone or already uploaded."""
        return self._run_update("finish_upload", key=key) > 0

    def expire(self, before: int) -> int:
        """Aborts the uploads that have been pending since `before`."""
        return self._run_update("expire_uploads", before=before)

    def retire(self, subject: str) -> None:
        """Marks a subject's live upload as dead, so that its local copy is uploaded again."""
        self._run_update("retire_upload", subject=subject)

    def set_evicted(self, subject: str, evicted: bool) -> None:
        self._run_update("set_upload_evicted", subject=subject, evicted=int(evicted))

    def live_key(self, subject: str) -> str | None:
        """Returns the key of a subject's live upload."""
        row = self._driver.row("live_upload", subject=subject)
        return None if row is None else str(row[0])

    def dead_rows(self) -> list[tuple[str, int]]:
        """Returns the key of each dead row, with the time at which it died."""
        return self._driver.rows("dead_upload_rows")

    def dead_keys(self, before: int, max_keys: int) -> list[str]:
        """Returns the keys of objects whose rows have all been dead since `before`."""
        return [key for (key,) in self._driver.rows("dead_uploads", before=before, most=max_keys)]

    @transaction
    def drop(self, keys: Iterable[str]) -> None:
        """Drops the rows of deleted objects."""
        with self._driver.scoped("dead uploads").write(durable=False) as tx:
            tx.run_many("drop_upload", [{"key": key} for key in keys])

    @transaction
    def drop_outlived(self, before: int, max_rows: int) -> int:
        """Drops rows that have been dead since `before`, if their object has a row that outlives them.

        Returns their number. Such rows would otherwise stay for as long as any topic uses the object.
        """
        keys = [key for (key,) in self._driver.rows("outlived_uploads", before=before, most=max_rows)]
        if keys:
            with self._driver.scoped("dead uploads").write(durable=False) as tx:
                tx.run_many("drop_outlived_upload", [{"key": key} for key in keys])
        return len(keys)

    def all_keys(self) -> set[str]:
        """Returns the keys of all rows."""
        return {key for (key,) in self._driver.rows("upload_keys")}

    def totals(self) -> dict[str, tuple[int, int]]:
        """Returns (count, bytes) for each state that occurs."""
        return {state: (count, size) for state, count, size in self._driver.rows("upload_totals")}

    def local_segments(self, topic_id: str, partition: int) -> list[Segment]:
        """Returns the closed segments that have not been evicted, oldest first."""
        return [Segment(*row) for row in self._driver.rows("local_segments", topic_id=topic_id, partition=partition)]

    def aliased_segments(self, topic_id: str) -> list[tuple[int, Segment]]:
        """Returns a topic's segments whose keys are aliases, each with its partition."""
        return [(row[0], Segment(*row[1:])) for row in self._driver.rows("aliased_segments", topic_id=topic_id)]

    def segment_uploads(self, topic_id: str) -> list[SegmentUpload]:
        rows = self._driver.rows("topic_uploads", topic_id=topic_id)
        return [SegmentUpload(key, length, bool(evicted)) for key, length, evicted in rows]

    def oldest_unarchived_merge(self, topic_id: str) -> int | None:
        """Returns the earliest append time among a topic's merged segments that have no object."""
        ((appended_at,),) = self._driver.rows("oldest_unarchived_merge", topic_id=topic_id)
        return None if appended_at is None else int(appended_at)

    def local_objects(self) -> list[LocalObject]:
        """Returns the large objects that have not been evicted, oldest first, once for each of their topics."""
        return [LocalObject(*row) for row in self._driver.rows("local_objects")]

    def objects_of(self, topic_ids: Iterable[str]) -> list[LocalObject]:
        """Returns the large objects of some topics, including the evicted objects."""
        return [LocalObject(*row) for key in topic_ids for row in self._driver.rows("topic_objects", topic_id=key)]

    def unshared_bytes(self, topic_ids: Sequence[str]) -> dict[str, int]:
        """Returns, by topic, the size of its segments' objects, without those that earlier `topic_ids` have too."""
        seen_keys = set[str]()
        bytes_by_topic = {}
        for topic_id in topic_ids:
            sizes = {upload.file_key: upload.length for upload in self.segment_uploads(topic_id)}
            bytes_by_topic[topic_id] = sum(size for key, size in sizes.items() if key not in seen_keys)
            seen_keys.update(sizes)
        return bytes_by_topic

    def tiers(self, topic_id: str | None) -> Tiers:
        """Sums up a topic's closed segments, or with None the large objects."""
        rows = self._driver.rows("object_tiers" if topic_id is None else "segment_tiers", topic_id=topic_id)
        totals = {evicted: (count, size) for evicted, count, size in rows}
        (backlog_files, backlog), (_, mirrored_bytes), (_, evicted_bytes) = (
            totals.get(state, (0, 0)) for state in (None, 0, 1)
        )
        return Tiers(backlog + mirrored_bytes, mirrored_bytes + evicted_bytes, backlog, backlog_files)


def _add_pending_aliases(tx: Statements, aliases: Sequence[Alias], now: int) -> set[str]:
    values = [alias._asdict() | {"evicted": int(alias.evicted), "now": now} for alias in aliases]
    counts = tx.run_each("add_alias", values)
    return {alias.key for alias, count in zip(aliases, counts, strict=True) if count}
