"""Catalog rows of big objects and of the references that keep them alive.

A push reserves a reference, stores the object, begins the reference, appends the record and then saves its offset. A
reference whose process exited after `begin` is an orphan: its record may or may not exist. Times are in microseconds.

A transaction that adds a reference or drops an object first locks the object's row, so one of the two sees the other.
"""

import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

from jjq.catalog.continuations import successor
from jjq.catalog.rows import Driver, Statements, retire_upload, transaction
from jjq.errors import StoreError


class ObjectCatalog:
    """Available as `Catalog.objects`. Each method is one transaction."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def _write(self, subject: str = "sweep") -> AbstractContextManager[Statements]:
        return self._driver.scoped(object_scope(subject)).write(durable=True)

    @transaction
    def reserve(self, reference: str, digest: str, size: int, topic_id: str, now: int) -> None:
        with self._write(digest) as tx:
            tx.run("add_object", hash=digest, bytes=size, created_at=now)
            tx.run("add_object_reference", id=reference, hash=digest, topic_id=topic_id, created_at=now)

    @transaction
    def begin(self, reference: str, *, local: bool = True) -> None:
        """Records that a push is about to append its record.

        `local` means that the push has stored a local copy, even if an earlier one was evicted.
        """
        with self._write(reference) as tx:
            if not tx.run("begin_object_reference", id=reference):  # possible only where locks expire
                raise StoreError("the upload expired while this process was paused; push the object again")
            if local:
                tx.run("unevict_object", id=reference)

    def set_position(self, reference: str, partition: int, offset: int) -> None:
        self._update("place_object_reference", id=reference, partition=partition, record_offset=offset)

    def mark_orphan(self, reference: str) -> None:
        self._update("mark_orphaned_reference", id=reference)

    def drop_reference(self, reference: str) -> None:
        self._update("drop_object_reference", id=reference)

    @transaction
    def _update(self, query: str, /, **values: Any) -> None:
        with self._write(values["id"]) as tx:
            tx.run(query, **values)

    def all(self) -> list[tuple[str, int, int, int]]:
        """Returns (hash, bytes, creation time, reference count) for every object."""
        return self._driver.rows("objects")

    def has(self, digest: str) -> bool:
        return bool(self._driver.rows("object", hash=digest))

    def placeholders(self) -> list[str]:
        """The placeholder references, which protect objects whose real references a rebuilt catalog may lack."""
        return [reference for (reference,) in self._driver.rows("placeholder_references")]

    @transaction
    def restore(self, sizes: Mapping[str, int], records: Sequence[Mapping[str, Any]], now: int) -> None:
        """Adds large objects, and replaces all placeholder references with references from `records`.

        `sizes` maps hashes to bytes. Each record has `topic_id`, `hash`, `partition` and `record_offset`.
        """
        with self._write() as tx:
            tx.run_many(
                "add_object", [{"hash": digest, "bytes": size, "created_at": now} for digest, size in sizes.items()]
            )
            tx.run_many(
                "add_found_reference", [{"id": uuid.uuid4().hex, "created_at": now, **record} for record in records]
            )
            tx.run_many(
                "drop_object_reference", [{"id": reference} for (reference,) in tx.rows("placeholder_references")]
            )

    def topic_ids(self, digest: str) -> list[str]:
        return [topic_id for (topic_id,) in self._driver.rows("topics_of_object", hash=digest)]

    def has_any(self, topic_id: str) -> bool:
        return self._driver.row("topic_has_objects", topic_id=topic_id) is not None

    def count_begun(self, digest: str) -> int:
        """Counts the references to an object whose records may exist."""
        return len(self._driver.rows("begun_references", hash=digest))

    @transaction
    def drop_expired_references(self, now: int, margin: int) -> None:
        """Drops references whose records retention has removed, including orphans older than `margin`."""
        with self._write() as tx:
            tx.run("drop_passed_references")
            tx.run("drop_orphaned_references", before=now - margin, margin=margin)

    def list_unreferenced(self) -> list[tuple[str, int]]:
        """Returns (hash, bytes) for every object without a reference."""
        return self._driver.rows("unreferenced_objects")

    @transaction
    def drop_if_unreferenced(self, digest: str, remove: Callable[[str], None]) -> bool:
        """Calls `remove(digest)` and drops the row, while its lock keeps new references out."""
        with self._write(digest) as tx:
            tx.run("lock_object", hash=digest)
            if tx.row("topics_of_object", hash=digest):
                return False
            remove(digest)
            retire_upload(tx, digest, self._driver.now_us())
            return tx.run("drop_object", hash=digest) > 0

    def has_pending(self) -> bool:
        """Whether a push is in progress, or was interrupted and is not yet marked as an orphan."""
        return bool(self._driver.rows("unplaced_references"))

    @transaction
    def mark_orphans(self, now: int) -> None:
        """Settles all pending references. The caller guarantees that no push is in progress."""
        with self._write() as tx:
            tx.run("drop_unbegun_references")
            tx.run("mark_orphaned_references", now=now)

    def orphans(self, before: int) -> list[tuple[str, str, str]]:
        """Returns (reference, hash, topic ID) for the orphans marked before a time."""
        return self._driver.rows("orphaned_references", before=before)

    @transaction
    def postpone_orphans(self, references: Iterable[str], now: int) -> None:
        with self._write() as tx:
            tx.run_many("postpone_orphaned_reference", [{"id": reference, "now": now} for reference in references])

    @transaction
    def resolve_orphans(
        self, topic_id: str, references: Iterable[str], records: Iterable[Mapping[str, Any]], now: int
    ) -> None:
        """Replaces orphans with references to `records`, which have `hash`, `partition` and `record_offset`."""
        with self._write() as tx:
            for record in records:
                tx.run("add_found_reference", id=uuid.uuid4().hex, topic_id=topic_id, created_at=now, **record)
            tx.run_many("drop_object_reference", [{"id": reference} for reference in references])


def object_scope(subject: str) -> str:
    """The scope of the writes for one hash or reference; see `Driver.scoped`."""
    return f"object {subject}"


def copy_references(
    tx: Statements, source_id: str, topic_id: str, partition: int, start: int, digests: Sequence[str | None], now: int
) -> None:
    """Adds references to large objects for the records that `tx` has just copied from another topic.

    `digests` has the object's hash, or None, for each offset from `start` on. A hash counts only if the source topic
    has a reference to that object, because any writer can forge the header that carries the hash.
    """
    tx.run_many("lock_object", [{"hash": digest} for digest in sorted(set(filter(None, digests)))])
    if any(digests) and (successor_topic := successor(tx, topic_id)) is not None:
        topic_id = successor_topic.id  # the commit has switched to a successor
    shared_parameters = {"source_id": source_id, "topic_id": topic_id, "partition": partition, "created_at": now}
    tx.run_many(
        "copy_object_reference",
        [
            shared_parameters | {"id": uuid.uuid4().hex, "hash": digest, "record_offset": offset}
            for offset, digest in enumerate(digests, start)
            if digest is not None
        ],
    )
