"""How a key or value names its schema: a zero byte and a four-byte ID, or the same or a GUID in a header.

`prepend_schema_ids` moves a header's ID in front of the data, so that the formats read only one form. A GUID then
follows the ID 0, which no schema has. Its own first byte, a one, would be too common in data that has no schema.
"""

import uuid

import pyarrow as pa

from jjq.columns import compute as pc

PREFIX_BYTES = 5
KEY_HEADER = "__key_schema_id"
VALUE_HEADER = "__value_schema_id"
_GUID = bytes(PREFIX_BYTES) + b"guid"
_GUID_BYTES = 16
type SchemaName = tuple[int | uuid.UUID, str | None]  # the subject tells in which of the registry's contexts the ID is


def prefix_of(data: bytes) -> bytes:
    return data[: len(_GUID) + _GUID_BYTES] if data.startswith(_GUID) else data[:PREFIX_BYTES]


def schema_name(data: bytes, subject: str | None) -> SchemaName | None:
    if len(prefix := prefix_of(data)) == len(_GUID) + _GUID_BYTES:
        return uuid.UUID(bytes=prefix[len(_GUID) :]), subject
    return (int.from_bytes(prefix), subject) if len(prefix) == PREFIX_BYTES and not data[0] else None


def header_prefix(header: bytes | None) -> bytes:
    """The prefix that a header stands for, which is empty if the header has no ID."""
    if header and header[0] == 1 and len(header) > _GUID_BYTES:
        return _GUID + header[1:]
    return header if header and schema_name(header, None) else b""


def prepend_schema_ids(data: pa.Array, headers: pa.Array | None, name: str) -> pa.Array:
    """Prefixes each key or value with the ID in its record's last header of this name."""
    if headers is None or headers.null_count == len(headers):
        return data
    names, values = headers.flatten().flatten()
    if not (is_id := pc.equal(names, name)).true_count:
        return data
    # Reverse the headers, so that `index_in`, which finds the first match, picks each record's last header.
    record_indices = pc.list_parent_indices(headers).filter(is_id)[::-1]
    ids = values.filter(is_id)[::-1].dictionary_encode()
    prefixes = pa.array(map(header_prefix, ids.dictionary.to_pylist()), pa.binary()).take(ids.indices)
    prefixes = prefixes.take(pc.index_in(pa.arange(0, len(data)), record_indices))
    return pc.binary_join_element_wise(prefixes.fill_null(b""), data, b"")
