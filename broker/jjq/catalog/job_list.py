"""Stores the last runs of exports, the progress and failures of queries, and the retired jobs.

They are entries in `meta`, which older versions ignore.
"""

import hashlib
import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from jjq.catalog.meta_keys import Meta
from jjq.catalog.rows import Driver, transaction

MAX_EXPORTS = 100  # of each table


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
    starts: Sequence[int] = ()  # releases up to 0.18.0 did not store them

    @property
    def id(self) -> str:
        digest = hashlib.sha256(f"{self.origin} {self.location}".encode()).hexdigest()
        return f"export-{digest[:12]}"


class QueryProgress(NamedTuple):
    """The end of a micro-batch in which a foreachBatch function wrote nothing."""

    finished_at: int
    source_offsets: tuple[str, ...]


class QueryFailure(NamedTuple):
    """The last failure of a writer's query. It has no error text, which could quote rows that no redaction would reach."""

    failed_at: int
    is_refusal: bool = False
    is_certain: bool = False  # the failed query made the writer's last commit, and is not a rival or a new deployment
    source_offsets: tuple[str, ...] = ()  # of the last micro-batch that its foreachBatch function finished


class FailedStart(NamedTuple):
    """One source of a query that has failed before its first commit. It is stored as JSON, so a new field needs a default."""

    id: str
    name: str
    target: str | None
    query_id: str
    start_offsets: str
    failed_at: int
    target_table_id: str = ""  # empty if the target did not exist, or release 0.17.0 stored the entry


class JobEntries(NamedTuple):
    exports: list[ExportRecord]
    retired_writers: dict[str, int]  # the time of the commit after which each was retired
    progress: dict[str, QueryProgress]  # by writer
    failures: dict[str, QueryFailure]  # by writer
    failed_starts: list[FailedStart]


class JobListCatalog:
    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def entries(self) -> JobEntries:
        entries = JobEntries([], {}, {}, {}, [])
        retired_prefix = Meta.UNLISTED.key("")
        progress_prefix = Meta.PROGRESS.key("")
        failure_prefix = Meta.FAILURE.key("")
        for key, value in self._driver.rows("job_entries"):
            if key.startswith(retired_prefix):
                entries.retired_writers[key.removeprefix(retired_prefix)] = int(value)
            elif key.startswith(progress_prefix):
                entries.progress[key.removeprefix(progress_prefix)] = _load_progress(value)
            elif key.startswith(failure_prefix):
                entries.failures[key.removeprefix(failure_prefix)] = _load_failure(value)
            elif key.startswith(Meta.FAILED_START.key("")):
                entries.failed_starts.append(FailedStart(**_known_fields(json.loads(value), FailedStart._fields)))
            else:
                entries.exports.extend(_load_exports(value))
        return entries

    def progress(self, writer: str) -> QueryProgress | None:
        row = self._driver.row("meta", key=Meta.PROGRESS.key(writer))
        return None if row is None else _load_progress(row[0])

    @transaction
    def save_progress(self, writer: str, progress: QueryProgress) -> None:
        key = Meta.PROGRESS.key(writer)
        with self._driver.scoped(f"meta {key}").write(durable=False) as tx:
            tx.run("set_meta", key=key, value=json.dumps(progress._asdict()))

    def failure(self, writer: str) -> QueryFailure | None:
        row = self._driver.row("meta", key=Meta.FAILURE.key(writer))
        return None if row is None else _load_failure(row[0])

    @transaction
    def set_failure(self, writers: Sequence[str], failure: QueryFailure | None) -> None:
        keys = [Meta.FAILURE.key(writer) for writer in writers]
        with self._driver.scoped("meta failures").write(durable=False) as tx:
            if failure is None:
                tx.run_many("drop_meta", [{"key": key} for key in keys])
            else:
                tx.run_many("set_meta", [{"key": key, "value": json.dumps(failure._asdict())} for key in keys])

    @transaction
    def set_failed_start(self, job_id: str, start: FailedStart | None) -> None:
        key = Meta.FAILED_START.key(job_id)
        with self._driver.scoped(f"meta {key}").write(durable=False) as tx:
            if start is None:
                tx.run("drop_meta", key=key)
            else:
                tx.run("set_meta", key=key, value=json.dumps(start._asdict()))

    def save_export(self, record: ExportRecord) -> None:
        """Replaces the run for the same location, and forgets the table's oldest exports beyond MAX_EXPORTS."""

        def add(exports: list[ExportRecord]) -> list[ExportRecord]:
            other_exports = [export for export in exports if export.location != record.location]
            return [record, *other_exports][:MAX_EXPORTS]

        self._change_exports(record.origin, add)

    def retire_export(self, record: ExportRecord) -> None:
        """Marks an export as retired. It stays stored, so that a redaction still names its copy."""

        def retire(exports: list[ExportRecord]) -> list[ExportRecord]:
            return [export._replace(is_retired=True) if export.id == record.id else export for export in exports]

        self._change_exports(record.origin, retire)

    @transaction
    def _change_exports(self, table_id: str, change: Callable[[list[ExportRecord]], list[ExportRecord]]) -> None:
        key = Meta.EXPORTS.key(table_id)
        with self._driver.scoped(f"meta {key}").write(durable=True) as tx:
            (text,) = tx.row("meta", key=key) or ("[]",)
            exports = change(_load_exports(text))
            tx.run("set_meta", key=key, value=json.dumps([export._asdict() for export in exports]))


def _load_progress(text: str) -> QueryProgress:
    document = json.loads(text)
    return QueryProgress(document["finished_at"], tuple(document["source_offsets"]))


def _load_failure(text: str) -> QueryFailure:
    document = json.loads(text)
    offsets = tuple(document["source_offsets"])
    return QueryFailure(document["failed_at"], document["is_refusal"], document["is_certain"], offsets)


def _load_exports(text: str) -> list[ExportRecord]:
    return [ExportRecord(**_known_fields(document, ExportRecord._fields)) for document in json.loads(text)]


def _known_fields(document: dict[str, Any], names: Sequence[str]) -> dict[str, Any]:
    return {name: value for name, value in document.items() if name in names}
