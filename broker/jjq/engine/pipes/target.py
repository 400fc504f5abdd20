"""A pipe's target and dead-letter topic: their checks and creation, and a batch's rows and dead letters."""

import contextlib
from collections.abc import Collection, Mapping
from dataclasses import asdict, replace
from typing import Any

import pyarrow as pa

from jjq.access.objects import HEADER as OBJECT
from jjq.access.objects import digest_of
from jjq.api.topic import Topic
from jjq.catalog.pipes import PipeRow
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED, KeyFormat, declare_key, declare_sequence
from jjq.columns.evolution import can_represent, schema_from_text, schema_to_text
from jjq.columns.headers import headers_array
from jjq.columns.provisional import apply_replacements, innermost_type, is_inferred, leaves_by_path, with_inferred_flag
from jjq.columns.schema import TIMESTAMP, match_names
from jjq.config import MAX_RECORD_BYTES, TopicConfig, check_partitions, normalise_settings
from jjq.debezium.placeholder import Placeholder
from jjq.decoding.extras import require_extra
from jjq.decoding.names import DECLARED, RESCUED, SOURCE_COLUMNS, as_declared
from jjq.decoding.protobuf_settings import with_compiled_proto
from jjq.decoding.rows import DecodedBatch
from jjq.decoding.sizes import fixed_bytes
from jjq.engine import topics
from jjq.engine.channels.dead_letter_topics import PREFIX
from jjq.engine.pipes.stored_rows import has_source_columns
from jjq.engine.topic_log import find_topic
from jjq.errors import Hint, InvalidArgument, SchemaMismatch, TopicExists
from jjq.model import TopicRow
from jjq.pipe_settings import PROTOBUF, PipeSettings
from jjq.storage.context import Context

_SOURCE_HEADERS = (PREFIX + "topic", PREFIX + "partition", PREFIX + "offset")
_OWN_HEADERS = (*_SOURCE_HEADERS, PREFIX + "pipe", PREFIX + "reason")
_HEADER_BYTES = 1 << 16  # room for those headers
# Rows count as mostly null if they exceed this size, and are this many times as large as their source records.
_SPARSE_ROW_BYTES = 512
_SPARSE_FACTOR = 4


def _table_settings(settings: PipeSettings) -> dict[str, Any]:
    """Returns the topic settings that a pipe specifies for its target."""
    table_settings = {"key": settings.key, "sequence_by": settings.sequence_by, "history": settings.history}
    return {name: value for name, value in table_settings.items() if value not in (None, ())}


def declared_columns(settings: PipeSettings) -> pa.Schema:
    """Returns the columns of the pipe's `schema` setting, marked as declared."""
    fields = () if settings.schema is None else schema_from_text(settings.schema)
    return pa.schema(map(as_declared, fields))


def _override_fields(old: pa.Schema, new: pa.Schema) -> pa.Schema:
    """Joins two schemas. A field of `new` replaces one with the same name, ignoring case."""
    return pa.schema({field.name.lower(): field for field in (*old, *new)}.values())


def columns_declared_in(context: Context, settings: PipeSettings, target_id: str) -> pa.Schema:
    """The columns that pipes or users have declared, and those that the target had before any pipe wrote to it."""
    schemas = [schema for _, schema in sorted(context.catalog.schemas(target_id).items())]
    before_pipes = [schema for schema in schemas if not has_source_columns(schema)]
    declared_fields = []
    if before_pipes:
        declared_fields = [field for field in before_pipes[-1] or () if field.name not in (DELETED, RESCUED.name)]
    # The oldest schema version comes last and wins, since later ones may have inferred fields in a declared column.
    for schema in reversed(schemas):
        declared_fields += [field for field in schema or () if DECLARED in (field.metadata or ())]
    fields = _override_fields(pa.schema(declared_fields), declared_columns(settings))
    # A column that is not nested takes its present type, which may have been widened since it was declared.
    flat_fields = {field.name: field for field in schemas[-1] or () if not field.type.num_fields}
    return pa.schema(field.with_type(flat_fields.get(field.name, field).type) for field in fields)


def apply_changes(settings: PipeSettings, changes: Mapping[str, Any]) -> PipeSettings:
    """Returns a pipe's settings with the `changes` applied.

    None restores a setting's default. The columns of a `schema` join those that are declared already.
    """
    fixed_names = sorted({"source", "target", "name", "start"} & changes.keys())
    if fixed_names:
        raise InvalidArgument(f"a pipe's {fixed_names[0]} cannot change; create another pipe")
    new_settings = PipeSettings.of(asdict(settings) | dict(changes))
    if changes.get("schema") is not None:
        columns = _override_fields(declared_columns(settings), declared_columns(new_settings))
        new_settings = replace(new_settings, schema=schema_to_text(columns))
    if "proto" in changes or "message" in changes:
        return with_compiled_proto(new_settings, declared_columns(new_settings))
    return new_settings


def inherit_settings(context: Context, retry: PipeSettings, original_pipe: PipeRow) -> PipeSettings:
    """Fills in the settings of a pipe that retries dead letters from those of the pipe that wrote them.

    The retry then reads times and rescues values as the original does, and would create the same table.
    """
    names = ["epoch_unit", "timezone", "placeholder"]
    parent = original_pipe.settings
    if parent.is_mirror:
        retry = replace(retry, format=parent.format)
        names += ["registry", "allow_new_columns", "decimals"]
    if parent.on_error == "rescue":
        names.append("on_error")
    if context.catalog.topic(retry.target) is None:
        names += ["key", "sequence_by", "history", "partitions"]
        parent = replace(parent, partitions=parent.partitions or original_pipe.partitions)
        combined_settings = apply_changes(parent, {"schema": retry.schema})
        retry = replace(retry, schema=combined_settings.schema or parent.schema)
    return replace(retry, **{name: getattr(retry, name) or getattr(parent, name) for name in names})


def check_may_leave_dead_letters(context: Context, settings: PipeSettings) -> None:
    """Raises InvalidArgument if a pipe must not switch to another dead-letter topic yet.

    A delete that finds no row must be stored after the dead letters of its key, in the same topic. See
    `DeadLetterKeys.deletes_to_keep`.
    """
    target = context.catalog.topic(settings.target)
    dead_letter_row = context.catalog.topic(str(settings.dead_letter))
    skips_deletes = settings.key if target is None else target.settings.sequence_by
    if not skips_deletes or dead_letter_row is None:
        return
    has_dead_letters = any(
        offsets.end > offsets.start for offsets in find_topic(context, dead_letter_row.name).offsets()
    )
    if has_dead_letters:
        raise InvalidArgument(
            f"later deletes must be able to follow the dead letters in {dead_letter_row.name!r}; retry those first, "
            "and then empty that topic, which discards them"
        )


def with_target_settings(settings: PipeSettings, target: TopicRow) -> PipeSettings:
    """Takes the table's settings from the target, which may have been created or altered outside the pipe."""
    config = target.settings
    history = settings.history
    if history is None or normalise_settings({"history": history})["history_us"] != config.any_history_us:
        history = config.to_settings()["history"]
    return replace(
        settings, key=config.key or (), sequence_by=config.sequence_by, history=history, partitions=target.partitions
    )


def find_source(context: Context, settings: PipeSettings) -> Topic:
    """Opens a pipe's source. Raises SchemaMismatch unless it is a durable topic without a schema."""
    source = find_topic(context, settings.source)
    if source.schema is not None or source.config.ephemeral:
        problem = "is ephemeral" if source.schema is None else "already has columns"
        raise SchemaMismatch(f"topic {source.name!r} {problem}; a pipe decodes a durable topic without a schema")
    return source


def columns_to_decode(settings: PipeSettings, target: Topic | None) -> pa.Schema:
    """Returns the target's columns without the `SOURCE_COLUMNS`, or the declared columns if there is no target.

    A column that this pipe declares with the same type is marked as declared, even if another pipe inferred it.
    """
    declared_fields = {field.name: field for field in declared_columns(settings)}
    fields = declared_fields.values() if target is None else target.schema or ()
    columns = []
    for field in fields:
        if field.name in SOURCE_COLUMNS.names:
            continue
        declared_field = declared_fields.get(field.name, field)
        if declared_field.type == field.type:
            columns.append(declared_field)
        else:
            columns.append(field)
    return pa.schema(columns)


def with_inferred_times(columns: pa.Schema, declared_schema: pa.Schema) -> pa.Schema:
    """Flags the timestamp fields that nobody declared as inferred. Releases up to 0.5.0 did not set that flag."""
    declared_paths = {tuple(map(str.lower, path)) for path in leaves_by_path(declared_schema)}
    changes = {}
    for path, field in leaves_by_path(columns).items():
        is_unflagged_time = innermost_type(field.type) == TIMESTAMP and not is_inferred(field)
        if is_unflagged_time and tuple(map(str.lower, path)) not in declared_paths:
            changes[path] = with_inferred_flag(field, True)
    return apply_replacements(columns, changes) if changes else columns


def check_settings(context: Context, settings: PipeSettings, *, replacing: bool = False) -> TopicRow | None:
    """Raises InvalidArgument if a new pipe could not write its topics. Returns the target, if it exists.

    With `replacing`, an existing target is ignored, because a rebuild creates another.
    """
    if settings.registry is not None:
        extra = PROTOBUF if settings.format == PROTOBUF else "avro"
        require_extra(extra)
    Placeholder(settings.placeholder)  # raises if it is invalid
    if settings.partitions is not None:
        check_partitions(settings.partitions)
    dead_letter_row = context.catalog.topic(str(settings.dead_letter))
    if dead_letter_row is not None:
        _check_dead_letter_topic(dead_letter_row)
    _check_rescued(settings, declared_columns(settings))
    target = None if replacing else context.catalog.topic(settings.target)
    if target is not None:
        check_target(context, settings, target)
        return target
    # The target is created with its first row. Check now what its creation would check.
    provisional_key = {"key": "unknown"} if settings.is_mirror else {}  # the first event gives the key
    TopicConfig().changed(provisional_key | _table_settings(settings))
    declared_schema = declared_columns(settings)
    if not (settings.max_columns or len(declared_schema)):
        raise InvalidArgument("with max_columns 0 nothing is inferred; declare the columns, or create the target first")
    if settings.key and set(match_names(settings.key, declared_schema.names)).issubset(declared_schema.names):
        _, key = declare_key(declared_schema, settings.key)
        if settings.sequence_by in declared_schema.names:
            declare_sequence(declared_schema, key, str(settings.sequence_by))
    return None


def check_target(context: Context, settings: PipeSettings, target: TopicRow) -> None:
    """Raises an error if an existing topic does not fit the pipe's settings."""
    if target.schema is None or target.settings.ephemeral:
        problem = "has no schema" if target.schema is None else "is ephemeral"
        raise SchemaMismatch(
            f"topic {target.name!r} {problem}, so it cannot be a "
            "pipe's target; choose a new name, or a topic with columns"
        )
    if settings.is_mirror and (not target.settings.key or target.settings.sequence_by):
        raise SchemaMismatch(f"a Debezium pipe needs a target with a key and no sequence_by, unlike {target.name!r}")
    _check_rescued(settings, target.schema)
    table_settings = _table_settings(settings)
    table_settings["key"] = match_names(settings.key, target.schema.names) or target.settings.key
    if settings.sequence_by:
        table_settings["sequence_by"] = match_names([settings.sequence_by], target.schema.names)[0]
    # The topic exists, so this only compares its settings with the wanted ones.
    topics.create(context, target.name, settings.partitions, schema=None, exist_ok=True, settings=table_settings)


def alter_target(context: Context, pipe: str, settings: PipeSettings, changed_names: Collection[str]) -> None:
    """Checks a pipe's new settings, and applies changed partitions, columns and history to its target."""
    target = context.catalog.topic(settings.target)
    if target is None:
        check_settings(context, settings)
        return
    stored_settings = with_target_settings(settings, target)
    declared_schema = declared_columns(settings)
    check_settings(context, stored_settings)
    types = {field.name.lower(): field.type for field in target.schema or ()}
    fixed_names = ["key", "sequence_by"]
    if stored_settings.key and settings.partitions:
        fixed_names.append("partitions")
    conflicts = [
        name
        for name in fixed_names
        if name in changed_names and getattr(settings, name) != getattr(stored_settings, name)
    ]
    if "schema" in changed_names:
        for field in declared_schema:
            present_type = types.get(field.name.lower(), field.type)
            if not can_represent(present_type, field.type):
                conflicts.append(f"column {field.name!r}")
    if conflicts:
        ways = "rebuild_pipe", f"`jjq pipe rebuild {pipe}`", f"POST /api/pipes/{pipe}/rebuild"
        raise InvalidArgument(
            f"the {conflicts[0]} of the existing table {target.name!r} cannot change",
            hint=Hint(*(f"give these settings to {way}, which decodes the source again" for way in ways)),
        )
    if {"partitions", "schema", "history"} & set(changed_names):
        new_fields = [field for field in declared_schema if field.name.lower() not in types]
        new_columns = pa.schema(new_fields) if new_fields else None
        partitions = settings.partitions if "partitions" in changed_names else None
        history = {"history": settings.history} if "history" in changed_names else {}
        topics.alter(context, topics.state_of(context, target), partitions, added_columns=new_columns, settings=history)


def _check_rescued(settings: PipeSettings, schema: pa.Schema) -> None:
    """Raises SchemaMismatch if the pipe rescues values, and a different column has the name that they need."""
    if settings.on_error != "rescue":
        return
    for field in schema:
        if field.name.lower() == RESCUED.name and not field.equals(RESCUED):
            raise SchemaMismatch(
                f"rescued values need a string column {RESCUED.name}, but {field.name!r} is {field.type}"
            )


def compress_if_sparse(context: Context, target: Topic, schema: pa.Schema, values: pa.Array) -> None:
    """Turns compression on if the rows are mostly null, since a null takes as much space as a value.

    It leaves alone a table that no pipe created. `values` are the source records of some rows.
    """
    # If even a row of nulls is far larger than the average source record, most of a row must be null.
    limit = max(_SPARSE_ROW_BYTES, _SPARSE_FACTOR * values.nbytes / len(values))
    is_wasteful = target.config.compression is None and sum(fixed_bytes(schema)) > limit
    # A pipe created the table if every version of its schema has the `SOURCE_COLUMNS` that pipes add.
    if is_wasteful and all(map(has_source_columns, context.catalog.schemas(target.id).values())):
        state = topics.state_of(context, target.row)
        topics.alter(context, state, partitions=None, added_columns=None, settings={"compression": "zstd"})
        target.refresh()


def create_target(context: Context, settings: PipeSettings, schema: pa.Schema, source: TopicRow) -> None:
    with contextlib.suppress(TopicExists):  # another pipe or process was first
        table_settings = _table_settings(settings) | {"timestamps": "producer"}
        partitions = settings.partitions or source.partitions
        topics.create(context, settings.target, partitions, schema, exist_ok=False, settings=table_settings)


def _check_dead_letter_topic(row: TopicRow) -> None:
    if row.schema is not None or row.settings.ephemeral:
        problem = "is ephemeral" if row.schema is None else "has a schema"
        raise SchemaMismatch(
            f"topic {row.name!r} {problem}, so it cannot hold a pipe's dead letters; choose another name"
        )


def dead_letter_settings(source: TopicRow) -> dict[str, Any]:
    """Returns the settings of a new dead-letter topic, with room for the source's records and the added headers."""
    limit = min(source.settings.max_record_bytes + _HEADER_BYTES, MAX_RECORD_BYTES)
    return {"timestamps": "producer", "max_record_bytes": limit}


def dead_letter_topic(context: Context, settings: PipeSettings, source: TopicRow) -> TopicRow:
    """Returns a pipe's dead-letter topic, creating it if necessary."""
    name = str(settings.dead_letter)
    row = context.catalog.topic(name)
    if row is None:
        with contextlib.suppress(TopicExists):
            topic_settings = dead_letter_settings(source)
            topics.create(context, name, partitions=None, schema=None, exist_ok=False, settings=topic_settings)
        row = topics.find(context, name)
    _check_dead_letter_topic(row)
    return row


def _has_header(headers: pa.Array, name: str) -> bool:
    """Returns whether any record has a header with this name."""
    if headers.null_count == len(headers):
        return False
    names = headers.flatten().field(0)
    return bool(pc.any(pc.equal(names, name)).as_py())


def large_objects(records: pa.RecordBatch) -> dict[int, str]:
    """The hash for each record that refers to a large object, by index."""
    if not _has_header(records["_headers"], OBJECT):
        return {}
    digests = {}
    for index, headers in enumerate(records["_headers"].to_pylist()):
        with contextlib.suppress(InvalidArgument, StopIteration):  # the header is invalid or missing
            reference = next(header["value"] for header in headers or () if header["key"] == OBJECT)
            digests[index] = digest_of(reference)
    return digests


def with_source_columns(records: pa.RecordBatch, source: str) -> pa.RecordBatch:
    """Adds the `SOURCE_COLUMNS`. A pipe's dead letter gets back its record's source position and headers."""
    source_columns = [
        pa.repeat(pa.scalar(source, pa.string()), len(records)),
        records["_partition"],
        records["_offset"],
    ]
    headers = records["_headers"]
    if _has_header(headers, PREFIX + "pipe"):
        *source_columns, headers = _restore_source_columns(source_columns, headers)
    columns = dict(zip(records.schema.names, records.columns, strict=True)) | {"_headers": headers}
    return pa.record_batch(columns | dict(zip(SOURCE_COLUMNS.names, source_columns, strict=True)))


def _restore_source_columns(source_columns: list[pa.Array], headers: pa.Array) -> list[pa.Array]:
    """Returns the `SOURCE_COLUMNS` and then the headers, as they were before the records became dead letters."""
    topic_names, partitions, offsets = (column.to_pylist() for column in source_columns)
    header_lists = headers.to_pylist()
    for index, header_list in enumerate(header_lists):
        values_by_name = {header["key"]: header["value"] for header in header_list or ()}
        # A record stays as it is if one of a pipe's headers is missing, malformed or null.
        with contextlib.suppress(KeyError, ValueError, AttributeError):
            topic, partition, offset, _pipe, _reason = (values_by_name[name].decode() for name in _OWN_HEADERS)
            fits_columns = 0 <= int(partition) < 1 << 31 and 0 <= int(offset) < 1 << 63
            if fits_columns:
                topic_names[index] = topic
                partitions[index] = int(partition)
                offsets[index] = int(offset)
                header_lists[index] = [header for header in header_list if header["key"] not in _OWN_HEADERS] or None
    columns = [topic_names, partitions, offsets, header_lists]
    kinds = [*SOURCE_COLUMNS.types, headers.type]
    return [pa.array(values, kind) for values, kind in zip(columns, kinds, strict=True)]


def dead_letter_columns(records: pa.RecordBatch, reasons: Mapping[int, str], pipe: str) -> dict[str, pa.Array]:
    """Returns the columns to write to the dead-letter topic for the records whose indices are in `reasons`."""
    order = sorted(reasons)
    rejects = records.take(order)
    headers = []
    for index, row in zip(order, rejects.select([*SOURCE_COLUMNS.names, "_headers"]).to_pylist(), strict=True):
        *source_position, own_headers = row.values()
        added_values = (str(value).encode() for value in (*source_position, pipe, reasons[index]))
        pairs = [(header["key"], header["value"]) for header in own_headers or ()]
        pairs += zip(_OWN_HEADERS, added_values, strict=True)
        headers.append(pairs)
    columns = {"value": rejects["value"], "key": rejects["_key"], "timestamp": rejects["_timestamp"]}
    return columns | {"headers": headers_array(headers)}


def with_numeric_sequence(decoded: DecodedBatch, name: str, declared_schema: pa.Schema) -> pa.Schema | None:
    """Declares the `sequence_by` column as an integer, if it was inferred as text but holds whole numbers.

    As text, "9" would follow "10". Returns None if the column needs no declaration.
    """
    [name] = match_names([name], decoded.schema.names)
    index = decoded.schema.get_field_index(name)
    if name in declared_schema.names or index < 0:
        return None
    values = decoded.columns[index]
    if values.type != pa.string():
        return None
    is_whole_number = pc.match_substring_regex(values, r"^(0|[1-9]\d{0,37})$")
    if not pc.all(is_whole_number).as_py():
        return None
    return declared_schema.append(pa.field(name, pa.int64()))


def require_sequence(decoded: DecodedBatch, key: tuple[str, ...], name: str, target: Topic | None) -> DecodedBatch:
    """Rejects the rows without a value in the `sequence_by` column `name`.

    A delete without a value instead gets its key's highest value so far, so that the delete takes effect. If its key
    has no row, the delete is left out.
    """
    names = decoded.schema.names
    [name] = match_names([name], names)
    key = tuple(match_names(key, names))
    values = decoded.columns[names.index(name)] if name in names else pa.nulls(len(decoded.indices))
    if values.null_count and DELETED in names:
        is_delete = decoded.columns[names.index(DELETED)].fill_null(False)
        needs_value = pc.and_(values.is_null(), is_delete)
        if needs_value.true_count and name in names:
            values = _highest_so_far(decoded, key, name, needs_value, target)
            decoded.columns[names.index(name)] = values
        keep = pc.invert(pc.and_(needs_value, values.is_null()))
        decoded = decoded.filter_rows(keep, reason=None)
        values = values.filter(keep)
    has_value = pc.invert(values.is_null(nan_is_null=True))
    return decoded.filter_rows(has_value, reason=f"the sequence_by column {name!r} has no value")


def _highest_so_far(
    decoded: DecodedBatch, key: tuple[str, ...], name: str, needs_value: pa.Array, target: Topic | None
) -> pa.Array:
    """Returns the column `name`, where each row that `needs_value` has the highest earlier value of its key.

    The target's stored rows count as the earliest. A key without an earlier value gets a null.
    """
    table = pa.Table.from_arrays(decoded.columns, schema=decoded.schema)
    keys, _ = KeyFormat(decoded.schema, key).apply(decoded.columns)
    values = table[name].chunks
    stored_keys = []
    if target is not None:
        stored_rows = target.get_many(table.select(key).filter(needs_value), columns=[name], metadata=["_key"])
        values = [*stored_rows[name].cast(values[0].type).chunks, *values]
        stored_keys = stored_rows["_key"].to_pylist()
    candidates = pa.concat_arrays(values)
    ranks = pc.rank(candidates, tiebreaker="dense").to_pylist()
    is_usable = pc.invert(candidates.is_null(nan_is_null=True)).to_pylist()
    highest_by_key: dict[bytes, int] = {}  # by key, an index into `candidates`
    indices: list[int | None] = []
    takes_highest = [False] * len(stored_keys) + needs_value.to_pylist()
    for index, row_key in enumerate(stored_keys + keys.to_pylist()):
        if is_usable[index] and (row_key not in highest_by_key or ranks[index] > ranks[highest_by_key[row_key]]):
            highest_by_key[row_key] = index
        if takes_highest[index]:
            indices.append(highest_by_key.get(row_key))
        else:
            indices.append(index)
    return candidates.take(pa.array(indices[len(stored_keys) :], pa.int64()))
