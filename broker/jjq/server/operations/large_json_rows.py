"""Prepares a large JSON row so that its text columns are never parsed into Python objects.

A text column stores an object or a list as its JSON text. Parsing such a value only to print it again takes thirty times
its size. Here it becomes a JSON string instead, with the text that `json_values.json_text` would print.
"""

import json
import re
from typing import Any

import msgspec
import pyarrow as pa

from jjq.base.checks import reject_duplicate_keys
from jjq.columns.json_rows import JsonRow
from jjq.columns.json_values import json_number

LARGE_ROW_BYTES = 64 << 10
_ESCAPES = re.compile(r"(?:\\u[0-9a-fA-F]{4}|\\[\\/])++")  # includes `\\`, so that it cannot begin another escape


def to_json_row(text: bytes, schema: pa.Schema) -> JsonRow:
    """Return a row with the same values. An invalid or unusual one is unchanged, for the push to judge."""
    if len(text) < LARGE_ROW_BYTES:
        return JsonRow(text)
    try:
        return JsonRow(_quote_nested_values(text, schema))
    except msgspec.MsgspecError, ValueError, ArithmeticError, RecursionError:
        return JsonRow(text)


def _quote_nested_values(text: bytes, schema: pa.Schema) -> bytes:
    cells = msgspec.json.decode(text, type=dict[str, msgspec.Raw])
    text_names = [field.name for field in schema if pa.types.is_string(field.type) and field.name in cells]
    nested_names = [name for name in text_names if memoryview(cells[name])[0] in b"[{"]
    if not nested_names:
        return text
    # The hooks return None, so that each value is discarded once it has been checked.
    json.loads(text, object_pairs_hook=_check_object, parse_int=_check_integer, parse_float=_check_fraction)
    return msgspec.json.encode(cells | {name: _compact_text(cells[name]) for name in nested_names})


def _compact_text(value: msgspec.Raw) -> str:
    """Return a value's text without white space or needless escapes."""
    text = msgspec.json.format(value, indent=-1).decode()
    return _ESCAPES.sub(_normalise_escapes, text)


def _normalise_escapes(escapes: re.Match[str]) -> str:
    characters = json.loads(f'"{escapes[0]}"')
    return json.dumps(characters, ensure_ascii=False)[1:-1]


def _check_object(pairs: list[tuple[str, Any]]) -> None:
    reject_duplicate_keys(pairs)


def _check_integer(text: str) -> None:
    if str(int(text)) != text:
        raise ValueError("a push stores -0 as 0")


def _check_fraction(text: str) -> None:
    json_number(text)
