"""Stores the last runs of exports, the progress of queries and the retired jobs. Older versions ignore these in `meta`."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Sequence
from typing import NamedTuple

from jjq.catalog.meta_keys import Meta
from jjq.catalog.rows import Driver, transaction

KEPT_EXPORTS = 100  # of each table


class ExportRecord(NamedTuple):
    """The last run of an export. It is stored as JSON, so a new field needs a default."""

    location: str
    origin: str
    topic_id: str
    ends: Sequence[int]
    redacted_at: int
    version: int
    ran_at: int
    is_retired: bool = False

    @property
    def id(self) -> str:
        digest = hashlib.sha256(f"{self.origin} {self.location}".encode()).hexdigest()
        return f"export-{digest[:12]}"


class QueryProgress(NamedTuple):
    """The end of a micro-batch in which a foreachBatch function wrote nothing."""

    finished_at: int
    source_offsets: tuple[str, ...]


class JobEntries(NamedTuple):
    exports: list[ExportRecord]
    retired_writers: dict[str, int]  # the time of the commit after which each was retired
    progress: dict[str, QueryProgress]  # by writer


class JobListCatalog:
    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def entries(self) -> JobEntries:
        entries = JobEntries([], {}, {})
        unlisted = Meta.UNLISTED.key("")
        progress = Meta.PROGRESS.key("")
        for key, value in self._driver.rows("job_entries"):
            if key.startswith(unlisted):
                entries.retired_writers[key.removeprefix(unlisted)] = int(value)
            elif key.startswith(progress):
                entries.progress[key.removeprefix(progress)] = _load_progress(value)
            else:
                entries.exports.extend(_load(value))
        return entries

    def progress(self, writer: str) -> QueryProgress | None:
        row = self._driver.row("meta", key=Meta.PROGRESS.key(writer))
        return None if row is None else _load_progress(row[0])

    @transaction
    def save_progress(self, writer: str, progress: QueryProgress) -> None:
        key = Meta.PROGRESS.key(writer)
        with self._driver.scoped(f"meta {key}").write(durable=False) as tx:
            tx.run("set_meta", key=key, value=json.dumps(progress._asdict()))

    def save_export(self, record: ExportRecord) -> None:
        """Replaces the run for the same location, and forgets the table's oldest exports beyond KEPT_EXPORTS."""

        def add(exports: list[ExportRecord]) -> list[ExportRecord]:
            others = [export for export in exports if export.location != record.location]
            return [record, *others][:KEPT_EXPORTS]

        self._change_exports(record.origin, add)

    def retire_export(self, record: ExportRecord) -> None:
        """Marks an export as retired. It stays stored, so that a redaction still names its copy."""

        def mark(exports: list[ExportRecord]) -> list[ExportRecord]:
            return [export._replace(is_retired=True) if export.id == record.id else export for export in exports]

        self._change_exports(record.origin, mark)

    @transaction
    def _change_exports(self, origin: str, change: Callable[[list[ExportRecord]], list[ExportRecord]]) -> None:
        key = Meta.EXPORTS.key(origin)
        with self._driver.scoped(f"meta {key}").write(durable=True) as tx:
            (stored,) = tx.row("meta", key=key) or ("[]",)
            changed = change(_load(stored))
            tx.run("set_meta", key=key, value=json.dumps([export._asdict() for export in changed]))


def _load_progress(text: str) -> QueryProgress:
    stored = json.loads(text)
    return QueryProgress(stored["finished_at"], tuple(stored["source_offsets"]))


def _load(text: str) -> list[ExportRecord]:
    exports = []
    for stored in json.loads(text):
        known = {name: value for name, value in stored.items() if name in ExportRecord._fields}
        exports.append(ExportRecord(**known))
    return exports
