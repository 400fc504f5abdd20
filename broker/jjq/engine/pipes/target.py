"""A pipe's target and dead-letter topic: their checks and creation, and the rows and letters that a batch gives."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping
from dataclasses import asdict, replace
from typing import Any

import pyarrow as pa

from jjq.access.objects import HEADER as OBJECT
from jjq.access.objects import digest_of
from jjq.api.topic import Topic
from jjq.base.clock import format_duration
from jjq.catalog.pipes import PipeRow
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED, KeyFormat, declare, declare_sequence
from jjq.columns.evolution import holds, schema_from_text, schema_to_text
from jjq.columns.headers import headers_array
from jjq.columns.provisional import innermost, is_inferred, leaves, marked, replaced
from jjq.columns.schema import TIMESTAMP, match_names
from jjq.config import MAX_RECORD_BYTES, TopicConfig, check_partitions, normalise
from jjq.debezium.placeholder import Placeholder
from jjq.decoding.extras import require
from jjq.decoding.names import DECLARED, RESCUED, SOURCE, as_declared
from jjq.decoding.protobuf_settings import with_compiled_proto
from jjq.decoding.rows import Decoded
from jjq.decoding.sizes import fixed_bytes
from jjq.engine import topics
from jjq.engine.channels.dead_letter_topics import PREFIX
from jjq.engine.pipes.stored import has_origins
from jjq.engine.topic_log import find_topic
from jjq.errors import Hint, InvalidArgument, SchemaMismatch, TopicExists
from jjq.model import TopicRow
from jjq.pipe_settings import PROTOBUF, PipeSettings
from jjq.storage.context import Context

_ORIGIN = tuple(PREFIX + each for each in ("topic", "partition", "offset"))
_OWN_HEADERS = (*_ORIGIN, PREFIX + "pipe", PREFIX + "reason")
_HEADER_BYTES = 1 << 16  # room for those headers
# Rows count as mostly null if they exceed this size, and are this many times as large as their source records.
_SPARSE_ROW_BYTES = 512
_SPARSE_FACTOR = 4


def _table_settings(settings: PipeSettings) -> dict[str, Any]:
    given = {"key": settings.key, "sequence_by": settings.sequence_by, "history": settings.history}
    return {name: value for name, value in given.items() if value not in (None, ())}


def declared_columns(settings: PipeSettings) -> pa.Schema:
    fields = () if settings.schema is None else schema_from_text(settings.schema)
    return pa.schema(map(as_declared, fields))


def _overridden(old: pa.Schema, new: pa.Schema) -> pa.Schema:
    return pa.schema({each.name.lower(): each for each in (*old, *new)}.values())


def declared_in(context: Context, settings: PipeSettings, target_id: str) -> pa.Schema:
    """The columns that pipes or users have declared, and those that the target had before any pipe wrote to it."""
    schemas = [each for _, each in sorted(context.catalog.schemas(target_id).items())]
    versions = [each for each in schemas if not has_origins(each)]
    own = [each for each in (versions[-1] if versions else None) or () if each.name not in (DELETED, RESCUED.name)]
    # The oldest version comes last, since later ones may have inferred fields inside a declared column.
    own += [each for schema in reversed(schemas) for each in schema or () if DECLARED in (each.metadata or ())]
    fields = _overridden(pa.schema(own), declared_columns(settings))
    widened = {field.name: field for field in schemas[-1] or () if not field.type.num_fields}
    return pa.schema(field.with_type(widened.get(field.name, field).type) for field in fields)


def changed(settings: PipeSettings, changes: Mapping[str, Any]) -> PipeSettings:
    """None restores a setting's default. The columns of a `schema` join those that are declared already."""
    if fixed := sorted({"source", "target", "name", "start"} & changes.keys()):
        raise InvalidArgument(f"a pipe's {fixed[0]} cannot change; create another pipe")
    new = PipeSettings.of(asdict(settings) | dict(changes))
    if changes.get("schema") is not None:
        new = replace(new, schema=schema_to_text(_overridden(declared_columns(settings), declared_columns(new))))
    return with_compiled_proto(new, declared_columns(new)) if {"proto", "message"} & changes.keys() else new


def inherited(context: Context, retry: PipeSettings, original: PipeRow) -> PipeSettings:
    """A pipe that retries dead letters reads times and rescues as the original does, and would create the same table."""
    names = ["epoch_unit", "timezone", "placeholder"]
    parent = original.settings
    if parent.mirrors:
        retry = replace(retry, format=parent.format)
        names += ["registry", "allow_new_columns", "decimals"]
    if parent.on_error == "rescue":
        names.append("on_error")
    if context.catalog.topic(retry.target) is None:
        names += ["key", "sequence_by", "history", "partitions"]
        parent = replace(parent, partitions=parent.partitions or original.partitions)
        retry = replace(retry, schema=changed(parent, {"schema": retry.schema}).schema or parent.schema)
    return replace(retry, **{name: getattr(retry, name) or getattr(parent, name) for name in names})


def check_may_leave_letters(context: Context, settings: PipeSettings) -> None:
    """Raises InvalidArgument if a pipe needs its present dead-letter topic; see `LetterKeys.deletes_to_keep`."""
    target, dead = map(context.catalog.topic, (settings.target, str(settings.dead_letter)))
    skips_deletes = settings.key if target is None else target.config.get("sequence_by")
    if skips_deletes and dead and any(each.end > each.start for each in find_topic(context, dead.name).offsets()):
        raise InvalidArgument(
            f"later deletes must be able to follow the dead letters in {dead.name!r}; retry those first, and then empty "
            "that topic, which discards them"
        )


def as_stored(settings: PipeSettings, target: TopicRow) -> PipeSettings:
    """Takes the table's settings from the target, which may have been created or altered outside the pipe."""
    config = TopicConfig.from_dict(target.config)
    history = settings.history
    if history is None or normalise({"history": history})["history_us"] != config.history_us:
        history = None if config.history_us is None else format_duration(config.history_us)
    return replace(
        settings, key=config.key or (), sequence_by=config.sequence_by, history=history, partitions=target.partitions
    )


def find_source(context: Context, settings: PipeSettings) -> Topic:
    source = find_topic(context, settings.source)
    if source.schema is not None or source.config.ephemeral:
        raise SchemaMismatch(
            f"topic {source.name!r} {'is ephemeral' if source.schema is None else 'already has columns'}; a pipe "
            "decodes a durable topic without a schema"
        )
    return source


def own_columns(settings: PipeSettings, target: Topic | None) -> pa.Schema:
    """The columns to decode. One that this pipe declares no longer counts as inferred, if another pipe added it."""
    declared = {field.name: field for field in declared_columns(settings)}
    fields = declared.values() if target is None else target.schema or ()
    own = (field for field in fields if field.name not in SOURCE.names)
    return pa.schema([given if (given := declared.get(each.name, each)).type == each.type else each for each in own])


def with_inferred_times(columns: pa.Schema, declared: pa.Schema) -> pa.Schema:
    """Marks the timestamps that nobody declared, since versions up to 0.5.0 inferred them without a mark."""
    chosen = {tuple(map(str.lower, path)) for path in leaves(declared)}
    changes = {
        path: marked(field, True)
        for path, field in leaves(columns).items()
        if innermost(field.type) == TIMESTAMP and not is_inferred(field) and tuple(map(str.lower, path)) not in chosen
    }
    return replaced(columns, changes) if changes else columns


def check_settings(context: Context, settings: PipeSettings, *, replacing: bool = False) -> TopicRow | None:
    """Returns the target, if it exists. Raises InvalidArgument if a new pipe could not write its topics."""
    if settings.registry is not None:
        require(PROTOBUF if settings.format == PROTOBUF else "avro")
    Placeholder(settings.placeholder)
    if settings.partitions is not None:
        check_partitions(settings.partitions)
    if (dead := context.catalog.topic(str(settings.dead_letter))) is not None:
        _check_dead_letter_topic(dead)
    _check_rescued(settings, declared_columns(settings))
    if not replacing and (target := context.catalog.topic(settings.target)) is not None:
        check_target(context, settings, target)
        return target
    later = {"key": "unknown"} if settings.mirrors else {}  # the first event gives the key
    TopicConfig().changed(later | _table_settings(settings))
    declared = declared_columns(settings)
    if not (settings.max_columns or len(declared)):
        raise InvalidArgument("with max_columns 0 nothing is inferred; declare the columns, or create the target first")
    if settings.key and set(match_names(settings.key, declared.names)).issubset(declared.names):
        _, key = declare(declared, settings.key)
        if settings.sequence_by in declared.names:
            declare_sequence(declared, key, str(settings.sequence_by))
    return None


def check_target(context: Context, settings: PipeSettings, target: TopicRow) -> None:
    if target.schema is None or target.config.get("ephemeral"):
        raise SchemaMismatch(
            f"topic {target.name!r} {'has no schema' if target.schema is None else 'is ephemeral'}, so it cannot be a "
            "pipe's target; choose a new name, or a topic with columns"
        )
    if settings.mirrors and (not target.config.get("key") or target.config.get("sequence_by")):
        raise SchemaMismatch(f"a Debezium pipe needs a target with a key and no sequence_by, unlike {target.name!r}")
    _check_rescued(settings, target.schema)
    wanted = _table_settings(settings)
    wanted["key"] = match_names(settings.key, target.schema.names) or target.config.get("key")
    if settings.sequence_by:
        wanted["sequence_by"] = match_names([settings.sequence_by], target.schema.names)[0]
    topics.create(context, target.name, settings.partitions, None, True, wanted)  # only compares


def alter_target(context: Context, pipe: str, settings: PipeSettings, given: Collection[str]) -> None:
    """Checks a pipe's new settings, and applies the `given` ones that belong to its target."""
    if (target := context.catalog.topic(settings.target)) is None:
        check_settings(context, settings)
        return
    stored = as_stored(settings, target)
    added = declared_columns(settings)
    check_settings(context, stored)
    types = {each.name.lower(): each.type for each in target.schema or ()}
    fixed = ("key", "sequence_by", *["partitions"] * bool(stored.key and settings.partitions))
    others = [name for name in fixed if name in given and getattr(settings, name) != getattr(stored, name)]
    if "schema" in given:
        others += [f"column {f.name!r}" for f in added if not holds(types.get(f.name.lower(), f.type), f.type)]
    if others:
        ways = "rebuild_pipe", f"`jjq pipe rebuild {pipe}`", f"POST /api/pipes/{pipe}/rebuild"
        raise InvalidArgument(
            f"the {others[0]} of the existing table {target.name!r} cannot change",
            hint=Hint(*(f"give these settings to {way}, which decodes the source again" for way in ways)),
        )
    if {"partitions", "schema", "history"} & set(given):
        new = pa.schema([each for each in added if each.name.lower() not in types])
        partitions = settings.partitions if "partitions" in given else None
        history = {"history": settings.history} if "history" in given else {}
        topics.alter(context, topics.state_of(context, target), partitions, new if len(new) else None, history)


def _check_rescued(settings: PipeSettings, schema: pa.Schema) -> None:
    for field in schema if settings.on_error == "rescue" else ():
        if field.name.lower() == RESCUED.name and not field.equals(RESCUED):
            raise SchemaMismatch(
                f"rescued values need a string column {RESCUED.name}, but {field.name!r} is {field.type}"
            )


def compress_if_sparse(context: Context, target: Topic, schema: pa.Schema, values: pa.Array) -> None:
    """Turns compression on for a table that a pipe has created, since a null takes as much space as a value."""
    limit = max(_SPARSE_ROW_BYTES, _SPARSE_FACTOR * values.nbytes / len(values))
    is_wasteful = target.config.compression is None and sum(fixed_bytes(schema)) > limit
    if is_wasteful and all(map(has_origins, context.catalog.schemas(target.id).values())):
        topics.alter(context, topics.state_of(context, target.row), None, None, {"compression": "zstd"})
        target.refresh()


def create_target(context: Context, settings: PipeSettings, schema: pa.Schema, source: TopicRow) -> None:
    with contextlib.suppress(TopicExists):  # the owner of another partition was first
        given = _table_settings(settings) | {"timestamps": "producer"}
        topics.create(context, settings.target, settings.partitions or source.partitions, schema, False, given)


def _check_dead_letter_topic(dead: TopicRow) -> None:
    if dead.schema is not None or dead.config.get("ephemeral"):
        raise SchemaMismatch(
            f"topic {dead.name!r} {'is ephemeral' if dead.schema is None else 'has a schema'}, so it cannot hold a "
            "pipe's dead letters; choose another name"
        )


def dead_letter_settings(source: TopicRow) -> dict[str, Any]:
    limit = min(TopicConfig.from_dict(source.config).max_record_bytes + _HEADER_BYTES, MAX_RECORD_BYTES)
    return {"timestamps": "producer", "max_record_bytes": limit}


def dead_letter_topic(context: Context, settings: PipeSettings, source: TopicRow) -> TopicRow:
    name = str(settings.dead_letter)
    if (dead := context.catalog.topic(name)) is None:
        with contextlib.suppress(TopicExists):
            topics.create(context, name, None, None, False, dead_letter_settings(source))
        dead = topics.find(context, name)
    _check_dead_letter_topic(dead)
    return dead


def _has_header(headers: pa.Array, name: str) -> bool:
    return headers.null_count < len(headers) and bool(pc.any(pc.equal(headers.flatten().field(0), name)).as_py())


def large_objects(records: pa.RecordBatch) -> dict[int, str]:
    """The hash for each record that refers to a large object, by index."""
    found = {}
    for index, headers in enumerate(
        records["_headers"].to_pylist() if _has_header(records["_headers"], OBJECT) else ()
    ):
        with contextlib.suppress(InvalidArgument, StopIteration):
            found[index] = digest_of(next(each["value"] for each in headers or () if each["key"] == OBJECT))
    return found


def with_origins(records: pa.RecordBatch, source: str) -> pa.RecordBatch:
    """Adds the `SOURCE` columns. A pipe's dead letter gets back the origin and headers of the record that it was."""
    origins = [pa.repeat(pa.scalar(source, pa.string()), len(records)), records["_partition"], records["_offset"]]
    headers = records["_headers"]
    if _has_header(headers, PREFIX + "pipe"):
        rows = [list(each) for each in zip(*(each.to_pylist() for each in (*origins, headers)), strict=True)]
        for row in rows:
            named = {each["key"]: each["value"] for each in row[3] or ()}
            with contextlib.suppress(KeyError, ValueError, AttributeError):
                topic, partition, offset, _, _ = (named[each].decode() for each in _OWN_HEADERS)
                if 0 <= int(partition) < 1 << 31 and 0 <= int(offset) < 1 << 63:
                    kept = [each for each in row[3] if each["key"] not in _OWN_HEADERS]
                    row[:] = topic, int(partition), int(offset), kept or None
        kinds = [*SOURCE.types, headers.type]
        *origins, headers = (pa.array(each, kind) for each, kind in zip(zip(*rows, strict=True), kinds, strict=True))
    columns = dict(zip(records.schema.names, records.columns, strict=True)) | {"_headers": headers}
    return pa.record_batch(columns | dict(zip(SOURCE.names, origins, strict=True)))


def dead_letters(records: pa.RecordBatch, reasons: Mapping[int, str], pipe: str) -> dict[str, pa.Array]:
    """The columns of the letters for some records, as a topic without a schema takes them."""
    order = sorted(reasons)
    chosen = records.take(order)
    headers = []
    for index, row in zip(order, chosen.select([*SOURCE.names, "_headers"]).to_pylist(), strict=True):
        *origin, own = row.values()
        added = (str(each).encode() for each in (*origin, pipe, reasons[index]))
        headers.append([*((each["key"], each["value"]) for each in own or ()), *zip(_OWN_HEADERS, added, strict=True)])
    columns = {"value": chosen["value"], "key": chosen["_key"], "timestamp": chosen["_timestamp"]}
    return columns | {"headers": headers_array(headers)}


def with_numeric_sequence(decoded: Decoded, name: str, declared: pa.Schema) -> pa.Schema | None:
    """The columns to declare if an inferred `sequence_by` column has whole numbers in text, where "9" follows "10"."""
    [name] = match_names([name], decoded.schema.names)
    if name in declared.names or (index := decoded.schema.get_field_index(name)) < 0:
        return None
    values = decoded.columns[index]
    if values.type != pa.string() or not pc.all(pc.match_substring_regex(values, r"^(0|[1-9]\d{0,37})$")).as_py():
        return None
    return declared.append(pa.field(name, pa.int64()))


def sequenced(decoded: Decoded, key: tuple[str, ...], name: str, target: Topic | None) -> Decoded:
    """Rejects the rows without a value in the `sequence_by` column.

    A delete without one gets its key's highest value so far, so it wins. If the key has no row, it is left out.
    """
    names = decoded.schema.names
    [name] = match_names([name], names)
    key = tuple(match_names(key, names))
    values = decoded.columns[names.index(name)] if name in names else pa.nulls(len(decoded.indices))
    if values.null_count and DELETED in names:
        is_open = pc.and_(values.is_null(), decoded.columns[names.index(DELETED)].fill_null(False))
        if is_open.true_count and name in names:
            values = _highest_so_far(decoded, key, name, is_open, target)
            decoded.columns[names.index(name)] = values
        keep = pc.invert(pc.and_(is_open, values.is_null()))
        decoded = decoded.only(keep, None)
        values = values.filter(keep)
    return decoded.only(pc.invert(values.is_null(nan_is_null=True)), f"the sequence_by column {name!r} has no value")


def _highest_so_far(
    decoded: Decoded, key: tuple[str, ...], name: str, is_open: pa.Array, target: Topic | None
) -> pa.Array:
    table = pa.Table.from_arrays(decoded.columns, schema=decoded.schema)
    keys, _ = KeyFormat(decoded.schema, key).apply(decoded.columns)
    values = table[name].chunks
    stored_keys = []
    if target is not None:
        found = target.get_many(table.select(key).filter(is_open), columns=[name], metadata=["_key"])
        values = [*found[name].cast(values[0].type).chunks, *values]
        stored_keys = found["_key"].to_pylist()
    candidates = pa.concat_arrays(values)
    ranks = pc.rank(candidates, tiebreaker="dense").to_pylist()
    usable = pc.invert(candidates.is_null(nan_is_null=True)).to_pylist()
    best: dict[bytes, int] = {}
    chosen: list[int | None] = []
    opens = [False] * len(stored_keys) + is_open.to_pylist()
    for index, each in enumerate(stored_keys + keys.to_pylist()):
        if usable[index] and (each not in best or ranks[index] > ranks[best[each]]):
            best[each] = index
        chosen.append(best.get(each) if opens[index] else index)
    return candidates.take(pa.array(chosen[len(stored_keys) :], pa.int64()))
