"""Conversion of values to bytes, and arrays built directly from buffers."""

import itertools
from array import array
from collections.abc import Iterable, Sequence
from numbers import Integral
from uuid import UUID

import pyarrow as pa

from jjq.errors import InvalidArgument

type Key = bytes | str | int | UUID | None
_BINARY = pa.binary()


def encode_utf8(text: str, label: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"{label} contains a lone surrogate, which UTF-8 cannot encode: {text!r}") from error


def to_bytes(value: object, label: str) -> bytes:
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return encode_utf8(value, label)
    if isinstance(value, (bytearray, memoryview)):
        try:
            return bytes(value)
        except ValueError as error:
            raise InvalidArgument(f"{label} is a memoryview that was released") from error
    raise InvalidArgument(f"{label} must be bytes or str, not {type(value).__name__}")


def key_to_bytes(key: object) -> bytes:
    """Encode a record key. Integers and UUIDs become their text, as they do in a key column."""
    if isinstance(key, (bytes, str, bytearray, memoryview)):
        return to_bytes(key, "a key")
    if isinstance(key, (int, Integral)) and not isinstance(key, bool):
        try:
            return b"%d" % int(key)
        except ValueError as error:
            raise InvalidArgument("an integer key has too many digits; pass it as bytes") from error
    if isinstance(key, UUID):
        return str(key).encode()
    raise InvalidArgument(f"a key must be bytes or str, an integer or a UUID, not {type(key).__name__}")


# pyarrow imports pandas on its first conversion of Python values, which takes longer than a whole `jjq pop`. The read
# path avoids that by building arrays from buffers with the functions below.


def integer_array(values: Iterable[int], kind: pa.DataType) -> pa.Array:
    """Build an array of 32-bit or 64-bit integers or times."""
    numbers = array("i" if kind.bit_width == 32 else "q", values)
    return pa.Array.from_buffers(kind, len(numbers), [None, pa.py_buffer(numbers)])


def binary_array(values: Sequence[bytes | None], kind: pa.DataType = _BINARY) -> pa.Array:
    """Build an array of bytes, or of text in UTF-8, directly from buffers."""
    rows = len(values)
    nulls = values.count(None)
    if nulls == rows:
        return pa.nulls(rows, kind)
    chunks = [value or b"" for value in values]
    validity = None
    if nulls:
        # Arrow's validity bitmap has a 1 for each non-null value, with the first row in the lowest bit.
        bits = int("".join("0" if value is None else "1" for value in reversed(values)), 2)
        validity = pa.py_buffer(bits.to_bytes((rows + 7) // 8, "little"))
    offsets = array("i", (0, *itertools.accumulate(map(len, chunks))))
    return pa.Array.from_buffers(kind, rows, [validity, pa.py_buffer(offsets), pa.py_buffer(b"".join(chunks))], nulls)


def numbers_of(offsets: pa.Array) -> Sequence[int]:
    """A view of an int64 array that `bisect` can search."""
    return (
        memoryview(offsets.buffers()[1]).cast("B")[8 * offsets.offset : 8 * (offsets.offset + len(offsets))].cast("q")
    )
