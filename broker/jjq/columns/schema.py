"""Topic schemas: the types that are stored, and the rules for column names.

The physical columns in a file are `_timestamp`, `_key`, `_headers`, then the topic's own. A topic without a schema has
the single column `value: binary`.
"""

# pyarrow imports this on its first conversion, which fails if the main thread has already exited.
import concurrent.futures.thread  # noqa: F401
import difflib
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.errors import Hint, SchemaMismatch

TIMESTAMP = pa.timestamp("us", tz="UTC")
TIME = pa.time64("us")
HEADERS = pa.list_(pa.struct([pa.field("key", pa.string()), pa.field("value", pa.binary())]))
SYSTEM_FIELDS = (pa.field("_timestamp", TIMESTAMP), pa.field("_key", pa.binary()), pa.field("_headers", HEADERS))
SYSTEM_COLUMNS = len(SYSTEM_FIELDS)
METADATA_TYPES: dict[str, pa.DataType] = {
    "_topic": pa.string(),
    "_partition": pa.int32(),
    "_offset": pa.int64(),
    "_timestamp": TIMESTAMP,
    "_key": pa.binary(),
    "_headers": HEADERS,
}
MAX_COLUMNS = 4096  # per topic, including nested fields; each one adds work to every batch
MAX_DEPTH = 60  # Arrow IPC allows 64
MAX_DIGITS = 38  # of a decimal
_MAX_LISTED = 10  # unknown columns listed in an error
_MAX_COMPARED = 5000  # name comparisons for suggestions, at about 40 µs each
FROM_INDEX = {b"jjq": b"index"}  # field metadata that marks a column taken from a pandas index
RAW_SCHEMA = pa.schema([pa.field("value", pa.binary())])
NO_LIST_VIEWS = "list views are not supported; convert them to lists"

_STORED_AS = {
    pa.lib.Type_UINT8: pa.int16(),
    pa.lib.Type_UINT16: pa.int32(),
    pa.lib.Type_UINT32: pa.int64(),
    pa.lib.Type_UINT64: pa.decimal128(20, 0),
    pa.lib.Type_HALF_FLOAT: pa.float32(),
    pa.lib.Type_DATE32: pa.date32(),
    pa.lib.Type_DATE64: pa.date32(),
    pa.lib.Type_TIME32: TIME,
    pa.lib.Type_TIME64: TIME,
    pa.lib.Type_DURATION: pa.duration("us"),
}
_EXTENSIONS = {"arrow.uuid": pa.string(), "arrow.json": pa.string(), "arrow.bool8": pa.bool_()}
# Prefixes of field metadata that describes the source's encoding, and would be wrong for the stored type.
_ENCODING_METADATA = (b"ARROW:", b"PARQUET:", b"_PL_")
# Suggested replacements for unsupported types, by type name prefix.
_REPLACEMENTS = {
    "decimal": "decimal128 of up to 38 digits, or string",
    "null": "a concrete type",
    "struct": "a struct with fields",
}


def physical_schema_of(topic_schema: pa.Schema | None) -> pa.Schema:
    """Return the schema of a topic's files: the system columns, followed by the topic's own."""
    return pa.schema([*SYSTEM_FIELDS, *(RAW_SCHEMA if topic_schema is None else topic_schema)])


def pushed_schema_of(topic_schema: pa.Schema) -> pa.Schema:
    """Return the physical schema without the timestamp, which is added on append."""
    return pa.schema([*SYSTEM_FIELDS[1:], *topic_schema])


RAW_PUSHED_SCHEMA = pushed_schema_of(RAW_SCHEMA)


def is_reserved(name: str) -> bool:
    """Whether jjq uses a column name for metadata, in files or on the wire."""
    return name.lower() in METADATA_TYPES or name.lower().startswith("_jjq_")


def check_schema(schema: pa.Schema) -> pa.Schema:
    """Validate a schema and return its stored form. Raises SchemaMismatch.

    Types are normalised by `stored_type_of`. All fields become nullable, and keep their metadata.
    """
    if not len(schema):
        raise SchemaMismatch("a schema needs at least one column; leave it out for a topic of plain values")
    check_limits(schema)
    spellings: dict[str, str] = {}
    for name in schema.names:
        if not name or is_reserved(name):
            raise SchemaMismatch(
                f"column {name!r}: a name cannot be empty or reserved "
                f"({', '.join(METADATA_TYPES)}, _jjq_*); rename or drop it"
            )
        # Spark resolves column names case-insensitively.
        if name.lower() in spellings:
            raise SchemaMismatch(
                f"columns {spellings[name.lower()]!r} and {name!r} have the same name for Spark; rename one"
            )
        spellings[name.lower()] = name
    return pa.schema([_plain_field(field, field.name) for field in schema])


def check_limits(schema: Iterable[pa.Field]) -> None:
    """Enforce the limits on column count and depth, before any per-column work."""
    pending_types = [(field.type, 1) for field in schema]
    count = 0
    while pending_types and count <= MAX_COLUMNS:
        kind, depth = pending_types.pop()
        count += 1
        while pa.types.is_dictionary(kind):
            kind = kind.value_type
        if depth > MAX_DEPTH:
            raise SchemaMismatch(f"a column has more than {MAX_DEPTH} levels of nesting; store it as JSON")
        pending_types += [(kind.field(i).type, depth + 1) for i in range(min(kind.num_fields, MAX_COLUMNS + 1))]
    if count + len(pending_types) > MAX_COLUMNS:
        raise SchemaMismatch(
            f"a topic can have up to {MAX_COLUMNS:,} columns, including nested fields; combine rarely used ones "
            "in a map or JSON column, or use several topics"
        )


def is_text(kind: pa.DataType) -> bool:
    return kind.id in (pa.lib.Type_STRING, pa.lib.Type_LARGE_STRING, pa.lib.Type_STRING_VIEW)


def is_bytes(kind: pa.DataType) -> bool:
    return kind.id in (
        pa.lib.Type_BINARY,
        pa.lib.Type_LARGE_BINARY,
        pa.lib.Type_BINARY_VIEW,
        pa.lib.Type_FIXED_SIZE_BINARY,
    )


def is_list(kind: pa.DataType) -> bool:
    return kind.id in (pa.lib.Type_LIST, pa.lib.Type_LARGE_LIST, pa.lib.Type_FIXED_SIZE_LIST)


def is_uuid(kind: pa.DataType) -> bool:
    return isinstance(kind, pa.UuidType)


def value_type_of(kind: pa.DataType) -> pa.DataType:
    """The type of the values in a dictionary or a known extension. Other extensions would lose their meaning."""
    if pa.types.is_dictionary(kind):
        return value_type_of(kind.value_type)
    return _EXTENSIONS.get(kind.extension_name, kind) if isinstance(kind, pa.BaseExtensionType) else kind


def stored_type_of(kind: pa.DataType, path: str) -> pa.DataType:
    """The type that jjq stores for a column of type `kind`. Spark can read every stored type."""
    is_ = pa.types
    kind = value_type_of(kind)
    if is_text(kind):
        return pa.string()
    if is_bytes(kind):
        return pa.binary()
    if is_.is_timestamp(kind):
        return TIMESTAMP if kind.tz else pa.timestamp("us")
    if kind.id in _STORED_AS:
        return _STORED_AS[kind.id]
    if is_.is_boolean(kind) or is_.is_signed_integer(kind) or is_.is_floating(kind):
        return kind
    if is_.is_decimal(kind) and (digits := max(kind.precision, kind.scale, kind.precision - kind.scale)) <= MAX_DIGITS:
        return pa.decimal128(digits, max(kind.scale, 0))
    if is_.is_map(kind):
        key = _plain_field(kind.key_field, path).with_name("key").with_nullable(False)
        return pa.map_(key, _plain_field(kind.item_field, path).with_name("value"))
    if is_list(kind):
        return pa.list_(_plain_field(kind.value_field, path).with_name("item"))
    if is_.is_struct(kind) and kind.num_fields:
        if len({field.name for field in kind}) < kind.num_fields:
            names = ", ".join(field.name for field in kind)
            raise SchemaMismatch(f"column {path!r} has fields of the same name: {names}; rename or drop all but one")
        return pa.struct([_plain_field(f, f"{path}.{f.name}") for f in kind])
    advice = next((text for name, text in _REPLACEMENTS.items() if str(kind).startswith(name)), "string")
    raise SchemaMismatch(f"column {path!r} has type {kind}, which Spark cannot read; use {advice}")


def _plain_field(field: pa.Field, path: str) -> pa.Field:
    metadata = {key: value for key, value in (field.metadata or {}).items() if not key.startswith(_ENCODING_METADATA)}
    return pa.field(
        field.name, stored_type_of(field.type, path), metadata=None if metadata == FROM_INDEX else metadata or None
    )


def match_names(input_names: Sequence[str], known_names: Sequence[str]) -> list[str]:
    """Return the known spelling of each name, ignoring case. Unknown and ambiguous names stay as they are.

    Raises SchemaMismatch if two names refer to the same field.
    """
    exact_names = set(known_names)
    names = list(input_names)
    if not exact_names.issuperset(names):
        # Names that differ only in case are ambiguous, and map to None.
        spellings: dict[str, str | None] = {}
        for name in known_names:
            spellings[name.lower()] = None if name.lower() in spellings else name
        names = [name if name in exact_names else spellings.get(name.lower()) or name for name in names]
    if len(set(names)) < len(names):
        duplicate = Counter(names).most_common(1)[0][0]
        raise SchemaMismatch(f"two columns or fields have the same name, {short_repr(duplicate)}; rename or drop one")
    return names


def index_advice(unknown_names: Sequence[str], input_schema: pa.Schema) -> str:
    """Return advice for unknown columns that came from a pandas index, or an empty string."""
    names = [name for name in unknown_names if input_schema.field(name).metadata == FROM_INDEX]
    return f". To drop the frame's index, use reset_index({names}, drop=True)" if names else ""


def describe_unknown_columns(names: Sequence[str], known_names: Sequence[str]) -> str:
    """Describe unknown columns: `no column 'a'`, or `no columns 'a' (did you mean 'b'?), 'c'`."""
    descriptions = []
    for name in names[:_MAX_LISTED]:
        can_compare = len(known_names) * len(names) <= _MAX_COMPARED
        matches = difflib.get_close_matches(name, known_names, 1) if can_compare else []
        descriptions.append(f"{short_repr(name)} (did you mean {matches[0]!r}?)" if matches else short_repr(name))
    suffix = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    return f"no column{'s' if len(names) > 1 else ''} {', '.join(descriptions)}{suffix}"


def unknown_columns_error(
    names: Sequence[str], schema: pa.Schema, advice: str = "", prefix: str = "", **details: Any
) -> SchemaMismatch:
    return SchemaMismatch(
        f"{prefix}the topic has {describe_unknown_columns(names, schema.names)}; its columns are {', '.join(schema.names)}",
        hint=Hint(
            f"add a column with alter_topic(add_columns=...){advice}",
            cli="add a column with `jjq topic alter --add-column NAME:TYPE`",
            http='add a column with PATCH /api/topics/TOPIC and {"add_columns": ...}',
        ),
        **details,
    )
