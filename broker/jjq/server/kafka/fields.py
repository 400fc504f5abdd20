"""Reads and writes the fields of Kafka's messages, given their definitions.

A reader does not trust its input: every length must lie inside the frame, and only nullable fields may be null.
"""

import itertools
import operator
import re
import struct
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

MAX_ELEMENTS = 200_000  # array elements in one request

_FORMATS = {"bool": "?", "int8": "b", "int16": "h", "int32": "i", "int64": "q", "uuid": "16s"}
_ZERO_VALUES: dict[str, Any] = {"bool": False, "uuid": bytes(16), "string": "", "bytes": b"", "struct": None}
_LITERALS = {"null": None, "true": True}
_INT16 = struct.Struct(">h")
_INT32 = struct.Struct(">i")
# One of these bytes precedes a nullable struct.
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

    def parse_struct(tokens: Iterator[re.Match[str]]) -> Iterator[Field]:
        for token in itertools.takewhile(lambda token: token[0] not in "]}", tokens):
            name, first_version, last_version, nullable, type_text, default = token.groups()
            kind = type_text.strip("[]{") or "struct"
            is_array = type_text.startswith("[")
            zero = [] if is_array else _ZERO_VALUES.get(kind, 0)
            yield Field(
                name,
                kind,
                is_array,
                range(int(first_version or 0), int(last_version or _LAST_VERSION) + 1),
                range(int(nullable[1:] or 0), _LAST_VERSION) if nullable else range(0),
                zero if default is None else _LITERALS[default] if default in _LITERALS else int(default, 0),
                tuple(parse_struct(tokens)) if kind == "struct" else (),
            )

    return tuple(parse_struct(_TOKEN.finditer(definition)))


def _group_fields(fields: tuple[Field, ...], version: int) -> Iterator[tuple[struct.Struct | None, list[Field]]]:
    """Yield a version's fields: each run of fixed-size ones with its format, and the others singly with None."""
    present_fields = (field for field in fields if version in field.versions)
    for is_fixed, run in itertools.groupby(present_fields, lambda field: field.kind in _FORMATS and not field.is_array):
        if is_fixed:
            neighbours = list(run)
            yield struct.Struct(">" + "".join(_FORMATS[field.kind] for field in neighbours)), neighbours
        else:
            yield from ((None, [field]) for field in run)


class FrameReader:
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

    def count_elements(self, elements: int) -> None:
        self.elements += elements
        if self.elements > MAX_ELEMENTS:
            raise ValueError(f"it has more than {MAX_ELEMENTS:,} array elements")

    def skip_tags(self) -> None:
        self.count_elements(tags := self.varint())
        for _ in range(tags):
            self.varint()
            self.take(self.varint())


type FieldReader = Callable[[FrameReader], Any]


def reader(fields: tuple[Field, ...], version: int, flexible: bool) -> FieldReader:
    """Return a function that reads a struct as an object. Fields that the version lacks have their defaults.

    In a `flexible` version, lengths are varints and each struct ends with tagged fields.
    """
    struct_class = type("Struct", (), {field.name: field.default for field in fields})
    # A step is (name, reader, 0) for one variable-size field, or (names, unpacker, size) for a run of fixed-size
    # fields.
    steps: list[tuple[Any, Any, int]] = [
        (run[0].name, _value_reader(run[0], version, flexible), 0)
        if layout is None
        else ([field.name for field in run], layout.unpack_from, layout.size)
        for layout, run in _group_fields(fields, version)
    ]

    def read(source: FrameReader) -> Any:
        instance = struct_class()
        values = instance.__dict__
        for names, step, size in steps:
            if size:
                values.update(zip(names, step(source.data, source.position), strict=False))
                source.position += size
            else:
                values[names] = step(source)
        if flexible:
            source.skip_tags()
        return instance

    return read


def _value_reader(field: Field, version: int, flexible: bool) -> FieldReader:
    """Return a function that reads one variable-size field: a struct, a string, bytes or an array.

    All but a struct begin with their length, which is -1 for null. A `flexible` version stores the length plus one as a
    varint.
    """
    is_text = field.kind == "string" and not field.is_array
    nullable = version in field.nullable
    prefix = _INT16 if is_text else _INT32
    code = _FORMATS.get(field.kind)
    read_element = None
    if field.fields:
        read_element = read_struct = reader(field.fields, version, flexible)
        if not field.is_array:
            return lambda source: None if nullable and source.take(1) == _NULL else read_struct(source)
    elif field.is_array and code is None:
        read_element = _value_reader(field._replace(is_array=False, nullable=range(0)), version, flexible)

    read_rows = None if flexible else _rows_reader(field.fields, version)

    def read(source: FrameReader) -> Any:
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
        source.count_elements(length)
        if read_rows is not None:
            return read_rows(source, length)
        if read_element is not None:
            return [read_element(source) for _ in range(length)]
        layout = f">{length}{code}"
        return list(struct.unpack(layout, source.take(struct.calcsize(layout))))

    return read


def _rows_reader(fields: tuple[Field, ...], version: int) -> Callable[[FrameReader, int], list[Any]] | None:
    """Return a function that reads an array of fixed-size structs, or None if their size is not fixed.

    Each struct becomes a tuple with a property for each field. The partitions of a Fetch request are read this way.
    """
    runs = list(_group_fields(fields, version))
    if len(runs) != 1 or (layout := runs[0][0]) is None:
        return None
    members = {field.name: field.default for field in fields}
    members |= {field.name: property(operator.itemgetter(number)) for number, field in enumerate(runs[0][1])}
    struct_class = type("Struct", (tuple,), members | {"__slots__": ()})
    return lambda source, count: list(map(struct_class, layout.iter_unpack(source.take(count * layout.size))))


type FieldWriter = Callable[[Any, list[Any]], None]  # appends the encoded chunks of a value to a list


def writer(fields: tuple[Field, ...], version: int, flexible: bool) -> FieldWriter:
    """Return a function that writes a struct from a dict. Omitted fields get their defaults."""
    # A step is (name, default, writer, False) for one variable-size field, or (names, defaults, packer, True) for a run
    # of fixed-size fields.
    steps: list[tuple[Any, Any, Any, bool]] = [
        (run[0].name, run[0].default, _value_writer(run[0], version, flexible), False)
        if layout is None
        else ([field.name for field in run], [field.default for field in run], layout.pack, True)
        for layout, run in _group_fields(fields, version)
    ]

    def write(values: Mapping[str, Any], chunks: list[Any]) -> None:
        for names, defaults, step, is_fixed in steps:
            if is_fixed:
                chunks.append(step(*map(values.get, names, defaults, strict=False)))
            else:
                step(values.get(names, defaults), chunks)
        if flexible:
            chunks.append(b"\0")  # no tagged fields

    return write


def _value_writer(field: Field, version: int, flexible: bool) -> FieldWriter:
    """Return a function that writes one variable-size field: a struct, a string, bytes or an array."""
    is_text = field.kind == "string" and not field.is_array
    encode_length = _encode_compact_length if flexible else (_INT16 if is_text else _INT32).pack
    code = _FORMATS.get(field.kind)
    write_element = None
    if field.fields:
        write_element = writer(field.fields, version, flexible)
        if not field.is_array:
            return _nullable_struct_writer(write_element) if version in field.nullable else write_element
    elif field.is_array and code is None:
        write_element = _value_writer(field._replace(is_array=False), version, flexible)

    def write(value: Any, chunks: list[Any]) -> None:
        if value is None:
            chunks.append(encode_length(-1))
        elif write_element is not None:
            chunks.append(encode_length(len(value)))
            for element in value:
                write_element(element, chunks)
        elif code is not None:
            chunks += encode_length(len(value)), struct.pack(f">{len(value)}{code}", *value)
        elif type(value) is list:  # bytes in chunks, which are then copied only once
            chunks += encode_length(sum(map(len, value))), *value
        else:
            data = value.encode() if is_text else value
            chunks += encode_length(len(data)), data

    return write


def _nullable_struct_writer(write_struct: FieldWriter) -> FieldWriter:
    def write(value: Any, chunks: list[Any]) -> None:
        chunks.append(_NULL if value is None else _PRESENT)
        if value is not None:
            write_struct(value, chunks)

    return write


def _encode_compact_length(length: int) -> bytes:
    value = length + 1
    leading_bytes = b""
    while value >= 0x80:
        leading_bytes += (value & 0x7F | 0x80).to_bytes()
        value >>= 7
    return leading_bytes + value.to_bytes()
