"""References to large objects. A record names its object by SHA-256 in the header `jjq-object`."""

import contextlib
import io
import os
import re
from collections.abc import Iterator
from typing import IO, Any, NamedTuple

import pyarrow as pa

from jjq.access.topic_state import Headers, Timestamp, TopicState
from jjq.columns import compute as pc
from jjq.columns.coercion import as_mapping
from jjq.columns.headers import check_headers
from jjq.columns.records import python_value
from jjq.columns.rows import rows_to_table
from jjq.errors import InvalidArgument, SchemaMismatch
from jjq.model import Record

HEADER = "jjq-object"
CHUNK_BYTES = 1 << 20
_REFERENCE = re.compile(r"sha256:([0-9a-f]{64})")
type HeaderPairs = list[tuple[str, bytes | None]]
type ObjectSource = str | os.PathLike[str] | bytes | IO[bytes]


class ObjectRecord(NamedTuple):
    """The arguments of `Topic.push` for the record that refers to an object."""

    value: Any
    key: bytes | str | None
    headers: HeaderPairs
    timestamp: Timestamp
    partition: int | None


def record_of(topic: TopicState, source: ObjectSource, value: Any, headers: Headers) -> tuple[Any, HeaderPairs]:
    """Checks the value and headers of a record that will refer to an object."""
    if topic.schema is not None and as_mapping(value) is None:
        raise SchemaMismatch(
            f"topic {topic.name!r} has a schema; pass its columns as the value, as in push_file(source, "
            f"{{{topic.schema.names[0]!r}: ...}}), or use a topic without a schema"
        )
    # Check the row before the object is uploaded, and convert its values to types that can be sent to a broker.
    if topic.schema is not None:
        topic.refresh_before_rounding()
        row = topic.retry_schema(lambda: rows_to_table([value], topic.schema))
        value = {name: python_value(row[name][0]) for name in row.column_names}
    if topic.schema is None and value is None:
        value = b""
        if isinstance(source, (str, os.PathLike)):
            _, _, file_name = os.fspath(source).rpartition(os.sep)
            value = file_name
    pairs = check_headers(headers) or []
    if any(name == HEADER for name, _ in pairs):
        raise InvalidArgument(f"the header {HEADER!r} is reserved for push_file; use another name")
    return value, pairs


@contextlib.contextmanager
def open_source(source: ObjectSource) -> Iterator[IO[bytes]]:
    """Yields the source as a binary stream. It closes a file that it has opened, but never the caller's."""
    if isinstance(source, bytes):
        yield io.BytesIO(source)
    elif isinstance(source, (str, os.PathLike)):
        try:
            stream = open(source, "rb")  # noqa: SIM115 - closed below
        except OSError as error:
            raise InvalidArgument(f"cannot read {os.fspath(source)}: {error.strerror}") from error
        with stream:
            yield stream
    elif hasattr(source, "read"):
        yield source
    else:
        raise InvalidArgument(f"push_file takes a path, bytes or a binary file, not {type(source).__name__}")


def read_source(stream: IO[bytes], max_bytes: int = CHUNK_BYTES) -> bytes:
    """The next chunk of the source, or empty bytes at its end."""
    try:
        chunk = stream.read(max_bytes)
    except OSError as error:  # must not be mistaken for a store or connection error
        raise InvalidArgument(f"the source cannot be read: {error.strerror or error}") from error
    if not isinstance(chunk, bytes):
        raise InvalidArgument("the file is open in text mode; open it with mode 'rb'")
    return chunk


def digest_of(record: Record | str | bytes) -> str:
    """The hex SHA-256 in a record or a `sha256:...` reference. Raises InvalidArgument."""
    text: object = record
    if isinstance(record, Record):
        text = next((value for name, value in record.headers or () if name == HEADER), None)
        if text is None:
            raise InvalidArgument(f"the record at offset {record.offset} of {record.topic!r} refers to no object")
    if isinstance(text, bytes):
        text = text.decode("ascii", "replace")
    match = _REFERENCE.fullmatch(text) if isinstance(text, str) else None
    if match is None:
        raise InvalidArgument(f"invalid object reference {text!r}; expected sha256: followed by 64 hexadecimal digits")
    return match.group(1)


def digests_in(headers: pa.Array) -> list[str | None]:
    """The hash of the object that each record refers to, if any, given the column `_headers`."""
    digests: list[str | None] = [None] * len(headers)
    names, values = pc.list_flatten(headers).flatten()
    is_reference = pc.equal(names, HEADER)
    rows = pc.list_parent_indices(headers).filter(is_reference)
    for row, value in zip(rows.to_pylist(), values.filter(is_reference).to_pylist(), strict=True):
        with contextlib.suppress(InvalidArgument):
            digests[row] = digests[row] or digest_of(value)
    return digests
