"""Splits JSON Lines, JSON arrays and indented JSON into documents."""

import contextlib
import functools
import itertools
import json
import re
from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple

import pyarrow as pa
from pyarrow import json as arrow_json

from jjq.base.checks import short_repr
from jjq.columns import compute as pc
from jjq.columns.schema import MAX_DIGITS, TIMESTAMP
from jjq.loading.names import target_names
from jjq.loading.numbers import SAFE_DIGITS, all_fit_double
from jjq.loading.sources import InputSource
from jjq.loading.text import line_blocks, read_ahead, utf8_chunks
from jjq.loading.values import JSON_DECODER, MAX_JSON_VALUES, has_more_values, may_have_ranges, needs_checking

_SPACE = re.compile(r"[ \t\r\n]*")
_NULL_LINE = re.compile(rb"\n[ \t\r]*null")
_CONTINUED_LINE = re.compile(rb"(\{|\[.*[^\]\s]|\[|\{.*[,\[{])\s*")
_QUOTED_POINT_OR_THOUSANDS = re.compile(rb'"[-+]?[1-9][0-9]{0,2}\.[0-9]{3}"')
_NUMBER_SHAPE = bytes.maketrans(b"123456789.E", b"0000000000e")
_PUNCTUATION_TO_SPACE = bytes.maketrans(b":,[]{}", b"      ")
_MAX_ARROW_VALUES = 4 * MAX_JSON_VALUES  # Arrow needs far less memory for a value than Python
_TOO_MANY_VALUES = (
    f"the document has more than {MAX_JSON_VALUES:,} values; split it, or store it as text with --format lines"
)
_TOKEN_CHARS = 32  # a syntax error this close to the end of the buffer may be an incomplete token


class Documents(NamedTuple):
    """A batch of JSON texts, some of which may be blank, with their line numbers."""

    lines: Sequence[int]
    texts: list[bytes]

    def split(self, size: int) -> Iterator[Documents]:
        for start in range(0, len(self.texts), size):
            yield Documents(self.lines[start : start + size], self.texts[start : start + size])


def document_batches(source: InputSource, *, verbatim: bool = False) -> Iterator[Documents]:
    """Yield batches of JSON documents as they arrive. With `verbatim`, an array on one line is one document."""
    limit = 4 * source.options.max_record_bytes
    head, chunks = read_ahead(
        utf8_chunks(source),
        lambda data: b"\n" in data.lstrip() or len(data) > (limit if verbatim else 1 << 16),
    )
    first_line, newline, _ = head.lstrip().partition(b"\n")
    is_not_json_lines = (
        (first_line[:1] == b"[" and not verbatim)
        or b"\r" in first_line.rstrip()
        or (newline and _CONTINUED_LINE.fullmatch(first_line))
    )
    if is_not_json_lines:
        yield from _scan_documents(source, chunks, limit)
    else:
        for line_number, lines in line_blocks(source, chunks, limit):
            yield Documents(range(line_number, line_number + len(lines)), lines)


def _scan_documents(source: InputSource, chunks: Iterator[bytes], limit: int) -> Iterator[Documents]:
    """Yield consecutive values, and the elements of top-level arrays, without reading a whole array."""
    # The decoder only has to find where a document ends, so `len` replaces the costly conversion of numbers.
    decoder = json.JSONDecoder(parse_int=len, parse_float=len)
    text = ""
    line = 1
    in_array = False
    after_element = False
    # The final empty chunk marks the end of the input.
    for chunk in itertools.chain(filter(None, chunks), [b""]):
        text += chunk.decode()
        position = 0
        lines = []
        texts = []
        while (space := _SPACE.match(text, position)) and (start := space.end()) < len(text):
            line = line + text.count("\n", position, start)
            position = start
            if text[start] == ("]" if in_array else "["):
                in_array = not in_array
                after_element = False
                position = start + 1
                continue
            if after_element:
                if text[start] != ",":
                    raise source.error(line, "invalid JSON: expected a comma or a closing bracket")
                after_element = False
                position = start + 1
                continue
            try:
                _, end = decoder.raw_decode(text, start)
            except json.JSONDecodeError as error:
                may_be_incomplete = chunk and (
                    len(text) - error.pos < _TOKEN_CHARS or error.msg.startswith("Unterminated")
                )
                if may_be_incomplete:
                    break
                if in_array or source.options.malformed == "fail":
                    raise source.error(line + text.count("\n", start, error.pos), _syntax_problem(error)) from error
                end = text.find("\n", start) + 1 or len(text)  # `parse` rejects this line
            except RecursionError as error:
                raise source.error(line, "JSON is nested too deeply") from error
            # A number near the end of the buffer may continue in the next chunk.
            if chunk and text[end - 1].isdigit() and len(text) - end < _TOKEN_CHARS:
                break
            lines.append(line)
            texts.append(re.sub(r"[\r\n][ \t\r\n]*", "", text[start:end]).encode())
            line = line + text.count("\n", start, end)
            position = end
            after_element = in_array
        text = text[position:]
        if texts:
            yield Documents(lines, texts)
        if len(text) > MAX_JSON_VALUES and has_more_values(text.encode(), MAX_JSON_VALUES):
            raise source.error(line, _TOO_MANY_VALUES)
        if len(text) > limit:
            raise source.error(line, f"the document is longer than {limit:,} characters")
    if in_array:
        raise source.error(line, "invalid JSON: the array is not closed; the file may be truncated")


def _syntax_problem(error: json.JSONDecodeError) -> str:
    return f"invalid JSON near {short_repr(error.doc[max(0, error.pos - 15) : error.pos + 25].strip())}: {error.msg}"


def parse(source: InputSource, batch: Documents) -> Iterator[tuple[int, bytes, Any]]:
    """Yield the line number, text and value of each document."""
    for line, text in zip(*batch, strict=True):
        if has_more_values(text, MAX_JSON_VALUES):
            raise source.error(line, _TOO_MANY_VALUES)
        if text.strip():
            try:
                yield line, text, JSON_DECODER.decode(text.decode().removeprefix("\ufeff"))
            except (ValueError, ArithmeticError, RecursionError) as error:
                source.reject(
                    line,
                    _syntax_problem(error) if isinstance(error, json.JSONDecodeError) else f"invalid JSON: {error}",
                )
                yield line, text, None


def parse_objects(
    source: InputSource, batch: Documents, known_names: Collection[str]
) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the line number and fields of each document, under their names in the topic."""
    targets_for = functools.lru_cache(1024)(lambda names: target_names(source, names, known_names))
    for line, text, value in parse(source, batch):
        if isinstance(value, dict):
            values = list(value.values())
            yield line, {name: values[index] for index, name in targets_for(tuple(value)).items()}
        else:
            source.reject(line, f"expected a JSON object of columns, not {short_repr(text.decode().strip())}")
            if source.options.malformed == "null":
                yield line, {}


def parse_fast(source: InputSource, batch: Documents, schema: pa.Schema, *, exact: bool = False) -> pa.Table | None:
    """Parse JSON documents in bulk with pyarrow, or return None if they must be parsed one by one.

    With `exact`, also return None if a double would lose digits of some fraction.
    """
    options = source.options
    if options.rename or options.drop or options.date_format or options.decimal:
        return None
    has_huge_document = max(map(len, batch.texts)) > _MAX_ARROW_VALUES // 3 and any(
        has_more_values(text, _MAX_ARROW_VALUES) for text in batch.texts
    )
    if has_huge_document:
        return None
    data = b"\n".join([b"", *batch.texts])
    # pyarrow turns a `null` line into a row of nulls, and crashes if all lines are `null`.
    if data.isspace() or _NULL_LINE.search(data):
        return None
    leaf_types = [*_leaf_types(field.type) for field in schema]
    scales = [kind.scale for kind in leaf_types if pa.types.is_decimal(kind)]
    if scales and (_QUOTED_POINT_OR_THOUSANDS.search(data) or _may_overflow(data, max(scales))):
        return None
    with contextlib.suppress(pa.ArrowException):
        read_schema = pa.schema([(field.name, _readable_type(field.type, options.spark_rules)) for field in schema])
        table = arrow_json.read_json(
            pa.BufferReader(data),
            arrow_json.ReadOptions(use_threads=False, block_size=len(data) + 1),
            arrow_json.ParseOptions(explicit_schema=read_schema, unexpected_field_behavior="error"),
        )
        if scales:
            table.validate(full=True)  # pyarrow does not check the precision after rescaling
        if TIMESTAMP in leaf_types and any(
            _has_ranges(chunk, field.type) for field in schema for chunk in table[field.name].chunks
        ):
            return None
        table = table if read_schema == schema else table.cast(schema)
        has_one_row_per_document = len(table) == len(batch.texts) - batch.texts.count(b"")
        if has_one_row_per_document and not any(map(needs_checking, table.columns)):
            loses_digits = exact and pa.float64() in leaf_types and not _fractions_fit_double(data)
            return None if loses_digits else table
    return None


def _may_overflow(data: bytes, scale: int) -> bool:
    """Whether a number in JSON text may need over 38 digits as a decimal of this scale.

    pyarrow would wrap such a number around, or turn it into zero.
    """
    integer_digits = MAX_DIGITS - scale
    forms = [
        rf"\d{{{integer_digits + 1}}}",
        r"[\d.]{39}",
        r"\d*\.\d{29}",
        r"[\d.]+[eE][-+]?0*[1-9]\d+[\s\",\]}]",  # the other forms allow for an exponent of one digit
        rf"\d{{{max(0, integer_digits - 8)}}}[\d.]*[eE]",
    ]
    return bool(pc.match_substring_regex(pa.array([data]), rf'[:,\[]\s*"?[-+]?(?:{"|".join(forms)})')[0].as_py())


def _leaf_types(kind: pa.DataType) -> list[pa.DataType]:
    return [*_leaf_types(kind.field(index).type) for index in range(kind.num_fields)] or [kind]


def _has_ranges(values: pa.Array, kind: pa.DataType) -> bool:
    if pa.types.is_list(kind):
        return _has_ranges(values.flatten(), kind.value_type)
    if pa.types.is_struct(kind):
        return any(_has_ranges(child, field.type) for child, field in zip(values.flatten(), kind, strict=True))
    return kind == TIMESTAMP and may_have_ranges(values)


def _fractions_fit_double(data: bytes) -> bool:
    """Return whether a double preserves every fraction in some JSON text.

    Numbers inside strings may be checked too, which can only cause a harmless False.
    """
    # Turn all digits and points into zeros, so that a substring search finds long numbers and tiny exponents.
    shape = data.translate(_NUMBER_SHAPE)
    has_tiny_number = b"0e-000" in shape
    if not has_tiny_number and b"0" * (SAFE_DIGITS + 1) not in shape:
        return True
    words = pc.ascii_split_whitespace(pa.array([data.translate(_PUNCTUATION_TO_SPACE)]).view(pa.string())).flatten()
    if not has_tiny_number:
        words = words.filter(pc.greater(pc.binary_length(words), SAFE_DIGITS))
    return all_fit_double(words.filter(pc.match_substring_regex(words, r"^-?\d+(\.\d+|(\.\d+)?[eE][-+]?\d{1,9})$")))


def _readable_type(kind: pa.DataType, base64: bool) -> pa.DataType:
    """Return a type in which pyarrow reads JSON losslessly. The result is cast afterwards."""
    if pa.types.is_map(kind) or (base64 and pa.types.is_binary(kind)):
        raise pa.ArrowNotImplementedError(str(kind))
    if pa.types.is_duration(kind):
        return pa.int64()
    if pa.types.is_temporal(kind):  # pyarrow's JSON reader ignores the zone
        return pa.string()
    if pa.types.is_list(kind):
        return pa.list_(_readable_type(kind.value_type, base64))
    if pa.types.is_struct(kind):
        return pa.struct([(field.name, _readable_type(field.type, base64)) for field in kind])
    return kind
