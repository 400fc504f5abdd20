"""Reads and writes the fields of Kafka's messages, given their definitions.

A reader does not trust its input: every length must lie inside the frame, and only nullable fields may be null.
"""

from __future__ import annotations

import itertools
import operator
import re
import struct
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

MAX_ELEMENTS = 200_000  # array elements in one request

_FIXED = {"bool": "?", "int8": "b", "int16": "h", "int32": "i", "int64": "q", "uuid": "16s"}
_ZERO: dict[str, Any] = {"bool": False, "uuid": bytes(16), "string": "", "bytes": b"", "struct": None}
_WORDS = {"null": None, "true": True}
_INT16 = struct.Struct(">h")
_INT32 = struct.Struct(">i")
# before a nullable struct
_NULL = b"\xff"
_PRESENT = b"\1"
_LAST_VERSION = 1 << 15
_TOKEN = re.compile(r"(\w+)(?:@(\d+)(?:-(\d+))?)?(\?\d*)?:(\[\]\w+|[\[{]|\w+)(?:=(-?\w+))?|[\]}]")


class Field(NamedTuple):
    name: str
    kind: str  # of the value, or of an array's elements
    is_array: bool
    versions: range
    nullable: range
    default: Any
    fields: tuple[Field, ...]  # of a struct, or of an array of them


def parse(definition: str) -> tuple[Field, ...]:
    """Parse fields of the form `name@FIRST-LAST?FIRST:type=default`, in which only the name and the type are required.

    `@` gives the versions that have the field, and `?` those in which it may be null. A type is a primitive, an array
    of one such as `[]int32`, a struct with its fields between `{` and `}`, or an array of structs between `[` and `]`.
    """

    def until_closed(tokens: Iterator[re.Match[str]]) -> Iterator[Field]:
        for token in itertools.takewhile(lambda each: each[0] not in "]}", tokens):
            name, first, last, nullable, written, default = token.groups()
            kind = written.strip("[]{") or "struct"
            is_array = written.startswith("[")
            zero = [] if is_array else _ZERO.get(kind, 0)
            yield Field(
                name,
                kind,
                is_array,
                range(int(first or 0), int(last or _LAST_VERSION) + 1),
                range(int(nullable[1:] or 0), _LAST_VERSION) if nullable else range(0),
                zero if default is None else _WORDS[default] if default in _WORDS else int(default, 0),
                tuple(until_closed(tokens)) if kind == "struct" else (),
            )

    return tuple(until_closed(_TOKEN.finditer(definition)))


def _runs(fields: tuple[Field, ...], version: int) -> Iterator[tuple[struct.Struct | None, list[Field]]]:
    """A version's fields. Neighbours of a fixed size come together with their format, and the others singly."""
    present = (each for each in fields if version in each.versions)
    for fixed, run in itertools.groupby(present, lambda each: each.kind in _FIXED and not each.is_array):
        if fixed:
            together = list(run)
            yield struct.Struct(">" + "".join(_FIXED[each.kind] for each in together)), together
        else:
            yield from ((None, [each]) for each in run)


class Input:
    """A position in a frame. Reading beyond its end raises ValueError, IndexError or struct.error."""

    __slots__ = ("data", "elements", "position")

    def __init__(self, data: bytes, position: int) -> None:
        self.data = data
        self.position = position
        self.elements = 0

    def take(self, size: int) -> bytes:
        start = self.position
        self.position = end = start + size
        if end > len(self.data):
            raise ValueError("a field ends after its frame")
        return self.data[start:end]

    def varint(self) -> int:
        value = 0
        for shift in (0, 7, 14, 21, 28):
            byte = self.data[self.position]
            self.position += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise ValueError("a varint is too long")

    def count(self, elements: int) -> None:
        self.elements += elements
        if self.elements > MAX_ELEMENTS:
            raise ValueError(f"it has more than {MAX_ELEMENTS:,} array elements")

    def skip_tags(self) -> None:
        self.count(tags := self.varint())
        for _ in range(tags):
            self.varint()
            self.take(self.varint())


Reader = Callable[[Input], Any]


def reader(fields: tuple[Field, ...], version: int, flexible: bool) -> Reader:
    """A function that reads a struct as an object. Fields that the version lacks have their defaults."""
    kind = type("Struct", (), {each.name: each.default for each in fields})
    steps: list[tuple[Any, Any, int]] = [
        (run[0].name, _value_reader(run[0], version, flexible), 0)
        if fixed is None
        else ([each.name for each in run], fixed.unpack_from, fixed.size)
        for fixed, run in _runs(fields, version)
    ]

    def read(source: Input) -> Any:
        found = kind()
        values = found.__dict__
        for names, step, size in steps:
            if size:
                values.update(zip(names, step(source.data, source.position), strict=False))
                source.position += size
            else:
                values[names] = step(source)
        if flexible:
            source.skip_tags()
        return found

    return read


def _value_reader(field: Field, version: int, flexible: bool) -> Reader:
    """For a struct, or a field that begins with its length."""
    is_text = field.kind == "string" and not field.is_array
    nullable = version in field.nullable
    prefix = _INT16 if is_text else _INT32
    code = _FIXED.get(field.kind)
    element = None
    if field.fields:
        element = present = reader(field.fields, version, flexible)
        if not field.is_array:
            return lambda source: None if nullable and source.take(1) == _NULL else present(source)
    elif field.is_array and code is None:
        element = _value_reader(field._replace(is_array=False, nullable=range(0)), version, flexible)

    rows = None if flexible else _rows_reader(field.fields, version)

    def read(source: Input) -> Any:
        if flexible:
            length = source.varint() - 1
        else:
            (length,) = prefix.unpack_from(source.data, source.position)
            source.position += prefix.size
        if length < 0 or (is_text and length >= 1 << 15):
            if length == -1 and nullable:
                return None
            raise ValueError(f"{field.name} has the length {length}")
        if not field.is_array:
            return source.take(length).decode() if is_text else source.take(length)
        source.count(length)
        if rows is not None:
            return rows(source, length)
        if element is not None:
            return [element(source) for _ in range(length)]
        layout = f">{length}{code}"
        return list(struct.unpack(layout, source.take(struct.calcsize(layout))))

    return read


def _rows_reader(fields: tuple[Field, ...], version: int) -> Callable[[Input, int], list[Any]] | None:
    """For an array of structs with a fixed size, such as the partitions of a fetch. They are read as named tuples."""
    runs = list(_runs(fields, version))
    if len(runs) != 1 or (layout := runs[0][0]) is None:
        return None
    members = {each.name: each.default for each in fields}
    members |= {each.name: property(operator.itemgetter(number)) for number, each in enumerate(runs[0][1])}
    kind = type("Struct", (tuple,), members | {"__slots__": ()})
    return lambda source, count: list(map(kind, layout.iter_unpack(source.take(count * layout.size))))


Writer = Callable[[Any, list[Any]], None]  # appends the parts of a value to a list


def writer(fields: tuple[Field, ...], version: int, flexible: bool) -> Writer:
    """A function that writes a struct from a dict. Omitted fields get their defaults."""
    steps: list[tuple[Any, Any, Any, bool]] = [
        (run[0].name, run[0].default, _value_writer(run[0], version, flexible), False)
        if fixed is None
        else ([each.name for each in run], [each.default for each in run], fixed.pack, True)
        for fixed, run in _runs(fields, version)
    ]

    def write(values: Mapping[str, Any], parts: list[Any]) -> None:
        for names, defaults, step, is_fixed in steps:
            if is_fixed:
                parts.append(step(*map(values.get, names, defaults)))
            else:
                step(values.get(names, defaults), parts)
        if flexible:
            parts.append(b"\0")  # no tagged fields

    return write


def _value_writer(field: Field, version: int, flexible: bool) -> Writer:
    is_text = field.kind == "string" and not field.is_array
    length = _compact_length if flexible else (_INT16 if is_text else _INT32).pack
    code = _FIXED.get(field.kind)
    element = None
    if field.fields:
        element = writer(field.fields, version, flexible)
        if not field.is_array:
            return _nullable_struct(element) if version in field.nullable else element
    elif field.is_array and code is None:
        element = _value_writer(field._replace(is_array=False), version, flexible)

    def write(value: Any, parts: list[Any]) -> None:
        if value is None:
            parts.append(length(-1))
        elif element is not None:
            parts.append(length(len(value)))
            if field.fields and value and type(value[0]) is bytes:  # structs that are already encoded
                parts += value
                return
            for each in value:
                element(each, parts)
        elif code is not None:
            parts += length(len(value)), struct.pack(f">{len(value)}{code}", *value)
        elif type(value) is list:  # bytes in pieces, which are then copied only once
            parts += length(sum(map(len, value))), *value
        else:
            data = value.encode() if is_text else value
            parts += length(len(data)), data

    return write


def _nullable_struct(present: Writer) -> Writer:
    def write(value: Any, parts: list[Any]) -> None:
        parts.append(_NULL if value is None else _PRESENT)
        if value is not None:
            present(value, parts)

    return write


def _compact_length(length: int) -> bytes:
    value = length + 1
    encoded = b""
    while value >= 0x80:
        encoded += (value & 0x7F | 0x80).to_bytes()
        value >>= 7
    return encoded + value.to_bytes()
