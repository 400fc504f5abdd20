"""Committing staged files whose descriptions come from an untrusted client."""

import hashlib
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pyarrow as pa

from jjq.access.partitioning import check_route, with_declared_keys
from jjq.api.topic import Topic
from jjq.base.checks import short_repr
from jjq.columns.declared_key import DELETED
from jjq.columns.schema import SYSTEM_FIELDS, physical_schema_of
from jjq.errors import InvalidArgument, StagedFileMissing
from jjq.model import MergingFile, StagedFile, StagedRows, check_name_is_current, is_hidden, visible_name
from jjq.server.auth.guard import PERMISSION_FOR, Caller
from jjq.server.operations.internals import internals, store_time_us
from jjq.server.operations.rights import check_may_write_as
from jjq.store import Store

_MAX_AGE_US = 3600 * 10**6  # of rows that were staged elsewhere, for a topic that assigns timestamps
_CLOCK_ERROR_US = 5 * 10**6


def check_target(topic: Topic, file: StagedFile) -> None:
    """Check that a file belongs to the topic for which the caller was authorized."""
    if is_hidden(topic.name) and topic.successor_row() is None:
        check_name_is_current(topic.id, topic.name)
    if not topic.row.stands_for(file.topic_id) or visible_name(topic.name) != visible_name(file.topic):
        raise InvalidArgument(f"file {file.uuid} was not staged for topic {short_repr(file.topic)}")
    topic.check_partition(file.partition)


def fingerprint(file: StagedFile) -> StagedFile:
    """Return what a broker keeps in order to recognise a file that it staged. That never includes rows."""
    return replace(file, data=hashlib.sha256(file.data).digest()) if isinstance(file, StagedRows) else file


def _check_inline_rows(topic: Topic, rows: StagedRows, now_us: int) -> None:
    """Validate rows that a client sent inside its commit request.

    A stage normally validates rows as they are written, but the client may have built these rows itself.
    This checks the schema version, the record sizes, any broker-assigned timestamps, and the keys.
    """
    if rows.schema_version != topic.schema_version:
        raise StagedFileMissing(f"topic {topic.name!r} has changed since these rows were staged; write them again")
    batch = pa.ipc.read_record_batch(pa.py_buffer(rows.data), physical_schema_of(topic.schema))
    topic.check_records(batch.columns[1:], topic.config.max_record_bytes)
    # The pair has the ages of the oldest row and of the newest row.
    age_us = now_us - rows.min_ts, now_us - rows.max_ts
    is_valid = topic.config.timestamps != "broker" or (age_us[0] <= _MAX_AGE_US and age_us[1] >= -_CLOCK_ERROR_US)
    if topic.key:
        user_columns = pa.Table.from_batches([batch]).select(range(len(SYSTEM_FIELDS), batch.num_columns))
        keys, _ = with_declared_keys(topic, user_columns, batch.column("_key"))
        check_route(topic, keys, rows.partition)
        is_valid &= not (batch.column("_key").null_count or batch.column(DELETED).null_count)
    if not is_valid:
        raise StagedFileMissing(f"the staged rows {rows.uuid} have expired or were changed; write them again")


def check_for_draft(store: Store, files: list[StagedFile], trusted_files: Mapping[str, StagedFile]) -> None:
    """Verify the files of a correction's copy. `trusted_files` is as in `commit`."""
    for file in files:
        if type(file) is not StagedFile:
            raise InvalidArgument(f"{file.uuid} has its own rows or schema; add it to the draft with a commit")
        if trusted_files.get(file.uuid) != file:
            internals(store).check_staged(file)


def commit(
    store: Store, caller: Caller, files: list[StagedFile], trusted_files: Mapping[str, StagedFile], **options: Any
) -> dict[str, Any]:
    """Verify and commit files. `trusted_files` has, by UUID, the fingerprints of files that this broker staged."""
    if not files:  # an empty batch still advances the writer
        caller.require_somewhere(PERMISSION_FOR["commit"])
    check_may_write_as(store, caller, options.get("writer_id"))
    for name in sorted({file.topic for file in files if isinstance(file, MergingFile)}):
        caller.authorize("topic.alter", name)
    # A commit with a read point for a topic is a correction of that topic, which is audited.
    checked_topic_ids = {point.topic_id for point in options.get("read_at") or ()}
    for name in sorted({file.topic for file in files if file.topic_id in checked_topic_ids}):
        caller.audit("topic.correct", name, records=sum(file.rows for file in files if file.topic == name))
    untrusted_files = [file for file in files if trusted_files.get(file.uuid) != fingerprint(file)]
    if inline_files := [file for file in untrusted_files if isinstance(file, StagedRows)]:
        caller.charge_rate_limit(
            sum(max(0, file.rows) for file in inline_files), sum(len(file.data) for file in inline_files)
        )
    for file in untrusted_files:
        internals(store).check_staged(file)
    topics = {topic_id: store.topic_by_id(topic_id) for topic_id in {file.topic_id for file in inline_files}}
    for rows in inline_files:
        _check_inline_rows(topics[rows.topic_id], rows, store_time_us(store))
    receipt = store.commit(files, **options)
    return {"positions": receipt.positions, "duplicate": receipt.duplicate, "transaction": receipt.transaction}
