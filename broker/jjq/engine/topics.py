"""Finds, creates, alters, empties and deletes topics. A change locks all partitions and closes their active files."""

import contextlib
import itertools
import shlex
import uuid
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any
from urllib.parse import quote

import pyarrow as pa

from jjq.access.topic_state import TopicState
from jjq.base.checks import counted
from jjq.base.suggestions import suggest_name
from jjq.catalog import renames
from jjq.catalog.garbage import segment_keys
from jjq.catalog.views import check_no_view
from jjq.columns.declared_key import check_exact_key, declare_key, declare_sequence, without_deleted
from jjq.columns.evolution import add_columns, change_columns, has_fields
from jjq.config import (
    DEFAULT_COMPRESSION,
    GRACE_US,
    RETENTION_FIELDS,
    TopicConfig,
    check_keyed_retention,
    format_setting,
    normalise_settings,
)
from jjq.decoding.names import with_declarations
from jjq.engine.early_closes import close_early
from jjq.errors import (
    Hint,
    InvalidArgument,
    JjqError,
    SchemaMismatch,
    TopicDeleted,
    TopicExists,
    TopicNotFound,
)
from jjq.history.stored_config import StoredConfig
from jjq.history.topic_state import Emptying, Operation, StoredState, after_change
from jjq.model import EPHEMERAL, TopicRow, check_name_is_current, is_hidden, visible_name
from jjq.reports import COPY_LOSES
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange, TopicLock

DEFAULT_MAX_RECORDS = 10_000  # of an ephemeral topic
_SEGMENTS = 10  # a bounded topic drops entire segments, so it stays within a tenth of its bound
_DURABLE_SETTINGS = {"sync": "always", "boot_id": "", "max_records": None, "segment_rows": None}


def find(context: Context, name: str) -> TopicRow:
    context.check_open()
    row = context.catalog.topic(name)
    if row is None and is_hidden(name):
        raise TopicNotFound(
            f"this draft of topic {visible_name(name)!r} was swapped in, was discarded or has expired; a redaction, "
            "erasure, rename or deletion of a topic discards its drafts",
            draft_of=visible_name(name),
        )
    if row is None:
        hint = suggest_name(name, context.catalog.topic_names())
        raise TopicNotFound(f"there is no topic {name!r} in {context.location}{hint and f'; {hint}'}")
    return row


def state_of(context: Context, row: TopicRow) -> TopicState:
    return TopicState(context.metadata(row.id), row)


def key_fields(topic: TopicRow) -> list[pa.Field]:
    return [field for field in topic.schema or () if field.name in (topic.settings.key or ())]


def _ephemeral_defaults(config: TopicConfig, boot_id: str) -> TopicConfig:
    """Fills in the settings that an ephemeral topic implies."""
    if not config.ephemeral:
        return config
    bound = config.max_records or DEFAULT_MAX_RECORDS
    rows = max(1, bound // _SEGMENTS)
    return config.changed({"sync": "none", "boot_id": boot_id, "max_records": bound, "segment_rows": rows})


def check_not_from_publish(row: TopicRow, subject: str, alternative: str = "") -> None:
    """Refuses a durable use of a topic that nobody asked to be ephemeral. `alternative` is further Python advice."""
    if not row.state.from_publish:
        return
    recreate = f"delete it with `jjq topic delete {row.name}`, and create it before anything publishes to it"
    raise InvalidArgument(
        f"publish created topic {row.name!r} as ephemeral, so {subject} would be deleted with its last listener",
        topic=row.name,
        hint=Hint(
            f"make it durable with store.alter_topic({row.name!r}, ephemeral=False){alternative}",
            cli=recreate,
            http=f'make it durable with PATCH /api/topics/{quote(row.name)} and "ephemeral": false',
        ),
    )


def create(
    context: Context,
    name: str,
    partitions: int | None,
    schema: pa.Schema | None,
    exist_ok: bool,
    settings: Mapping[str, Any],
    *,
    defaults: TopicConfig | None = None,
    stored_state: StoredState | None = None,
    schema_version: int = 1,
    new_id: Callable[[], str] | None = None,
    earlier_configs: Iterable[TopicConfig] = (),
    earlier_key_fields: Iterable[pa.Field] = (),
) -> TopicRow:
    """See `Store.create_topic`. `stored_state` is the state with which the topic begins.

    `new_id` is called again if it gives an ID that is taken. A draft gives the `earlier_configs` of its name, so that
    it may repeat a keyed topic's retention, and likewise its `earlier_key_fields`.
    """
    if name.endswith(EPHEMERAL):
        settings = {"ephemeral": True, **settings}
    defaults = defaults or TopicConfig(compression=DEFAULT_COMPRESSION)
    config = _ephemeral_defaults(defaults.changed(settings, ("partitions", "schema", "exist_ok")), context.boot_id)
    requested_schema = schema
    if config.key and (schema is not None or not (exist_ok and context.catalog.topic(name))):
        schema, key = declare_key(schema, config.key)
        sequence = None if config.sequence_by is None else declare_sequence(schema, key, config.sequence_by)
        config = replace(config, key=key, sequence_by=sequence)
    existing_row = context.catalog.topic(name)
    while existing_row is None:
        check_keyed_retention(visible_name(name), config, itertools.chain([defaults], earlier_configs))
        if config.key and schema is not None:
            check_exact_key(schema, config.key, earlier_key_fields)
        stored = StoredConfig.of(config, stored_state or StoredState())
        topic_id = new_id() if new_id else uuid.uuid4().hex
        row = TopicRow(topic_id, name, partitions or 1, stored, schema_version, context.now_us(), schema)
        if not (is_hidden(name) or config.ephemeral):
            row = renames.with_earlier_use(row, renames.earlier_use(context.catalog.driver, name))
        if context.storage.topics.create(row):
            if renames.first_lineage(row):
                context.storage.topics.save_copy(row.id)  # a repair needs the lineage
            context.coordinator.notify_topic_list()
            return row
        check_no_view(context.catalog.driver, name)
        existing_row = context.catalog.topic(name)  # another process created it, and may have deleted it again
    if not exist_ok:
        raise TopicExists(
            f"topic {name!r} already exists",
            hint=Hint(
                "pass exist_ok=True to use it", cli="add --exist-ok to use it", http='set "exist_ok": true to use it'
            ),
        )
    if not config.ephemeral:
        check_not_from_publish(existing_row, "its records", ", or pass ephemeral=True to accept that")
    if requested_schema is not None:
        user_columns = without_deleted if existing_row.settings.key else pa.schema
        requested_fields = list(user_columns(requested_schema))
        versions = context.catalog.schemas(existing_row.id).values()
        if any(version is not None and has_fields(version, requested_fields) for version in versions):
            # Any earlier schema is accepted, so that the topic's creator keeps working after schema changes.
            requested_schema = None
    requested_settings = {setting: _setting_value(config, setting) for setting in normalise_settings(settings)}
    _check_same_definition(existing_row, partitions, requested_schema, requested_settings)
    if existing_row.state.from_publish:  # now it is ephemeral on purpose
        alter(context, state_of(context, existing_row), None, None, {"ephemeral": True})
    return existing_row


def _setting_value(config: TopicConfig, field_name: str) -> Any:
    return config.any_history_us if field_name == "history_us" else getattr(config, field_name)


def _check_same_definition(
    topic: TopicRow, partitions: int | None, schema: pa.Schema | None, settings: Mapping[str, Any]
) -> None:
    """Checks that an existing topic has the requested definition. Its schema may have further columns."""

    def mismatch(
        kind: type[JjqError], subject: str, requested_value: object, actual_value: object, flags: str | None
    ) -> JjqError:
        """Builds the error. `flags` are those for `jjq topic alter`, or None if the topic cannot be altered to match."""
        omit = "omit it to use the topic as it is"
        ways = "alter_topic", f"`jjq topic alter{flags}`", f"PATCH /api/topics/{quote(topic.name)}"
        hint = Hint(omit) if flags is None else Hint(*(f"{omit}, or change the topic with {way}" for way in ways))
        return kind(
            f"{subject}: {requested_value} was requested, but topic {topic.name!r} has {actual_value}", hint=hint
        )

    config = topic.settings
    if partitions is not None and partitions != topic.partitions:
        can_grow = partitions > topic.partitions and not config.key
        flags = f" --partitions {partitions}" if can_grow else None
        raise mismatch(InvalidArgument, "partitions", partitions, topic.partitions, flags)
    if schema is not None and (topic.schema is None or not has_fields(topic.schema, schema)):
        actual_columns = "none" if topic.schema is None else _format_columns(topic.schema)
        raise mismatch(SchemaMismatch, "schema", _format_columns(schema), actual_columns, " --add-column NAME:TYPE")
    for name, requested_value in settings.items():
        value = _setting_value(config, name)
        if value != requested_value:
            is_fixed = name in ("key", "sequence_by") or (name in RETENTION_FIELDS and config.key and requested_value)
            flags = None if is_fixed else ""
            if name == "key" and not value:
                flags = f" --key {shlex.quote(','.join(requested_value))}"
            raise mismatch(
                InvalidArgument,
                name.removesuffix("_us"),
                format_setting(name, requested_value),
                format_setting(name, value),
                flags,
            )


def _format_columns(schema: pa.Schema) -> str:
    return ", ".join(f"{field.name} {field.type}" for field in schema)


def alter(
    context: Context,
    topic: TopicState,
    partitions: int | None,
    added_columns: pa.Schema | None,
    settings: Mapping[str, Any],
    changed_columns: pa.Schema | None = None,
) -> None:
    """See `Store.alter_topic`."""

    def change(lock: TopicLock) -> None:
        becomes_durable = topic.config.ephemeral and settings.get("ephemeral") is False
        changes = {**_DURABLE_SETTINGS, **settings} if becomes_durable else settings
        config = topic.config.changed(changes, ("partitions", "add_columns", "change_columns"))
        schema = topic.schema
        version = topic.schema_version
        if added_columns is not None:
            schema = add_columns(schema, added_columns)
        if changed_columns is not None:
            schema = change_columns(schema, changed_columns)
        if schema is not None:
            schema = with_declarations(topic.schema, schema)
            has_schema_changed = not schema.equals(topic.schema, check_metadata=changed_columns is not None)
            version += has_schema_changed
        count = partitions or topic.partitions
        if count < topic.partitions:
            raise InvalidArgument(
                f"topic {topic.name!r} has {counted(topic.partitions, 'partition')} and cannot have fewer ({count}) "
                f"without losing records; {_copy_advice(topic)}"
            )
        if config.key != topic.key or (topic.key and count != topic.partitions):
            subject = "key" if config.key != topic.key else "partition count"
            raise InvalidArgument(
                f"the {subject} of topic {topic.name!r} cannot change, because keys would move; {_copy_advice(topic)}"
            )
        if config.sequence_by != topic.config.sequence_by:
            raise InvalidArgument(
                f"sequence_by of topic {topic.name!r} cannot change, because other rows would become current; "
                f"{_copy_advice(topic)}"
            )
        _check_partitions_unused(topic.row, count)
        check_keyed_retention(visible_name(topic.name), config, [topic.config])
        if topic.key and changed_columns is not None:
            check_exact_key(schema, topic.key, key_fields(topic.row))
        row = topic.row
        if config.retention_segments and config.retention_segments < (topic.config.retention_segments or 0):
            # A lower limit is meant to remove records, so the segments that are closed here count towards it.
            lock.close_active("altered")
        else:
            row = close_early(context, lock, row)
        row = row.with_settings(config)
        if "ephemeral" in settings:
            row = row.with_state(row.state._replace(from_publish=False))
        lock.save(replace(topic.row, partitions=count, stored=row.stored, schema_version=version, schema=schema))

    _change_under_lock(context, topic, change)
    with contextlib.suppress(TopicDeleted):
        topic.refresh()


def _check_partitions_unused(topic: TopicRow, count: int) -> None:
    """Raises InvalidArgument if growing to `count` partitions would reuse the offsets of one that a replacement removed.

    Running readers begin an added partition at offset 0, so only another replacement can continue such a partition.
    """
    former_ends = topic.succession.former_ends[:count]
    used_partitions = [partition for partition, end in enumerate(former_ends) if end and partition >= topic.partitions]
    if used_partitions:
        raise InvalidArgument(
            f"topic {topic.name!r} cannot get {count} partitions, because a replacement has removed partition "
            f"{used_partitions[0]}, whose offsets would start again at 0; replace the topic instead: push its rows to "
            f"draft_topic({topic.name!r}, mode='overwrite', partitions={count}), and call swap_topic",
            topic=topic.name,
            removed_partitions=used_partitions,
        )


def channel_ids(context: Context, topic_id: str) -> list[int]:
    return [channel.id for channel in context.catalog.channels() if channel.topic_id == topic_id]


def delete(context: Context, row: TopicRow) -> None:
    """See `Store.delete_topic`. A damaged topic can be deleted without repairing it."""
    topic = state_of(context, row)
    channels: list[int] = []

    def drop(lock: TopicLock) -> None:
        channels[:] = channel_ids(context, topic.id)
        lock.drop(context.now_us() + GRACE_US)

    _change_under_lock(context, topic, drop, deleting=True)
    context.storage.appender.forget([topic.id])
    context.coordinator.notify_topic_list()
    for channel in channels:
        context.coordinator.forget_channel(channel)


def empty(context: Context, topic: TopicState, *, under_lock: Callable[[], None]) -> None:
    """Removes the records of one topic; see `erasure.empty_table`. `under_lock` runs first, while no swap can happen."""

    def drop_records(lock: TopicLock) -> None:
        under_lock()
        lock.close_active("emptied")
        rows = context.catalog.partitions(topic.id)
        ranges = [OffsetRange(row.partition, 0, row.end_offset) for row in rows]
        coverages = context.reader(topic.id, topic.name).source.cover(ranges)
        garbage = [*segment_keys(topic.id, offsets.partition, segments) for offsets, segments in coverages]
        end_offsets = {offsets.partition: offsets.end for offsets in ranges}
        now = context.now_us()
        # This entry lets a latest-by-key read tell emptying from expiry, so it is committed with the removal.
        offsets = [end_offsets[partition] for partition in sorted(end_offsets)]
        emptying = Emptying(now, offsets, removed_before=sum(row.start_offset for row in rows))
        lock.save(
            topic.row.with_state(after_change(topic.row.state, Operation.EMPTY)._replace(emptied=emptying)),
            also=lambda tx: context.catalog.history.empty_in(tx, topic.id, end_offsets, garbage, now + GRACE_US, now),
        )

    _change_under_lock(context, topic, drop_records)


def _change_under_lock(
    context: Context, topic: TopicState, change: Callable[[TopicLock], None], *, deleting: bool = False
) -> None:
    """Locks a topic, refreshes `topic` and applies a change."""

    def attempt() -> None:
        with context.storage.topics.lock(topic.id, deleting=deleting) as lock:
            topic.refresh()
            if not deleting:
                check_name_is_current(topic.id, topic.name)
            change(lock)

    context.check_open(write=True)
    context.catalog.retry(attempt)


def _copy_advice(topic: TopicState) -> str:
    """Returns the advice to copy a topic. With a history, its records lack the rows that have not changed recently."""
    contents = "current rows" if topic.key or topic.config.history_us else "records in time order"
    return f"copy its {contents} to a new topic, but {COPY_LOSES}"
