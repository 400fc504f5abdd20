"""A pipe's target and dead-letter topic: their checks and creation, and the rows and letters that a batch gives."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

import pyarrow as pa

from jjq.api.objects import HEADER as OBJECT
from jjq.api.objects import digest_of
from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED, KeyFormat, declare, declare_sequence
from jjq.columns.evolution import schema_from_text
from jjq.columns.headers import headers_array
from jjq.columns.schema import match_names
from jjq.config import MAX_RECORD_BYTES, TopicConfig, check_partitions
from jjq.decoding.avro_format import require_fastavro
from jjq.decoding.rows import SOURCE, Decoded
from jjq.engine import topics
from jjq.engine.consume.dead_letter_topics import PREFIX
from jjq.errors import InvalidArgument, SchemaMismatch, TopicExists
from jjq.model import TopicRow
from jjq.pipe_settings import PipeSettings
from jjq.storage.context import Context

_ORIGIN = tuple(PREFIX + each for each in ("topic", "partition", "offset"))
_OWN_HEADERS = (*_ORIGIN, PREFIX + "pipe", PREFIX + "reason")
_HEADER_BYTES = 1 << 16  # room for those headers


def _table_settings(settings: PipeSettings) -> dict[str, Any]:
    given = {"key": settings.key, "sequence_by": settings.sequence_by, "history": settings.history}
    return {name: value for name, value in given.items() if value not in (None, ())}


def declared_columns(settings: PipeSettings) -> pa.Schema:
    return pa.schema([]) if settings.schema is None else schema_from_text(settings.schema)


def own_columns(settings: PipeSettings, target: Topic | None) -> pa.Schema:
    """The columns to decode. One that this pipe declares no longer counts as inferred, if another pipe added it."""
    declared = {field.name: field for field in declared_columns(settings)}
    fields = declared.values() if target is None else target.schema or ()
    own = (field for field in fields if field.name not in SOURCE.names)
    return pa.schema([given if (given := declared.get(each.name, each)).type == each.type else each for each in own])


def check_settings(context: Context, settings: PipeSettings) -> TopicRow | None:
    """Returns the target, if it exists. Raises InvalidArgument if a new pipe could not write its topics."""
    if settings.registry is not None:
        require_fastavro()
    if settings.partitions is not None:
        check_partitions(settings.partitions)
    if (dead := context.catalog.topic(str(settings.dead_letter))) is not None:
        _check_dead_letter_topic(dead)
    if (target := context.catalog.topic(settings.target)) is not None:
        check_target(context, settings, target)
        return target
    TopicConfig().changed(_table_settings(settings))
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
    wanted = _table_settings(settings)
    wanted["key"] = match_names(settings.key, target.schema.names) or target.config.get("key")
    if settings.sequence_by:
        wanted["sequence_by"] = match_names([settings.sequence_by], target.schema.names)[0]
    topics.create(context, target.name, settings.partitions, None, True, wanted)  # only compares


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


def dead_letter_topic(context: Context, settings: PipeSettings, source: TopicRow) -> TopicRow:
    name = str(settings.dead_letter)
    if (dead := context.catalog.topic(name)) is None:
        limit = min(TopicConfig.from_dict(source.config).max_record_bytes + _HEADER_BYTES, MAX_RECORD_BYTES)
        with contextlib.suppress(TopicExists):
            topics.create(context, name, None, None, False, {"timestamps": "producer", "max_record_bytes": limit})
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
    origins = [pa.repeat(source, len(records)), records["_partition"], records["_offset"]]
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
    chosen, headers = records.take(order), []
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
    [name], key = match_names([name], names), tuple(match_names(key, names))
    values = decoded.columns[names.index(name)] if name in names else pa.nulls(len(decoded.indices))
    if values.null_count and DELETED in names:
        is_open = pc.and_(values.is_null(), decoded.columns[names.index(DELETED)].fill_null(False))
        if is_open.true_count and name in names:
            values = _highest_so_far(decoded, key, name, is_open, target)
            decoded.columns[names.index(name)] = values
        keep = pc.invert(pc.and_(is_open, values.is_null()))
        decoded, values = decoded.only(keep, None), values.filter(keep)
    return decoded.only(pc.invert(values.is_null(nan_is_null=True)), f"the sequence_by column {name!r} has no value")


def _highest_so_far(
    decoded: Decoded, key: tuple[str, ...], name: str, is_open: pa.Array, target: Topic | None
) -> pa.Array:
    table = pa.Table.from_arrays(decoded.columns, schema=decoded.schema)
    keys, _ = KeyFormat(decoded.schema, key).apply(decoded.columns)
    values, stored_keys = table[name].chunks, []
    if target is not None:
        found = target.get_many(table.select(key).filter(is_open), columns=[name], metadata=["_key"])
        values, stored_keys = [*found[name].cast(values[0].type).chunks, *values], found["_key"].to_pylist()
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
