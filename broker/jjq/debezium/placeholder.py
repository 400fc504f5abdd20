"""The placeholder that Debezium sends for a large value that an update did not change, in the form of each type."""

import base64
import hashlib
import json
import uuid
from typing import Any

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.errors import InvalidArgument

DEFAULT = "__debezium_unavailable_value"


class Placeholder:
    """Recognises the placeholder in values and columns.

    `setting` is the connector's `unavailable.value.placeholder`. Raises InvalidArgument.
    """

    def __init__(self, setting: str | None) -> None:
        setting = DEFAULT if setting is None else setting
        try:
            data = bytes.fromhex(setting[4:]) if setting.startswith("hex:") else setting.encode()
        except ValueError:
            raise InvalidArgument(f"--placeholder: {setting!r} needs pairs of hexadecimal digits") from None
        if not data:
            raise InvalidArgument("--placeholder cannot be empty")
        self.text = text = data.decode(errors="replace")
        # Debezium encodes the placeholder differently for each column type and binary mode, so list every form.
        texts = [text, base64.b64encode(data).decode(), base64.urlsafe_b64encode(data).decode(), data.hex()]
        texts.append(json.dumps({text: text}, separators=(",", ":")))  # hstore
        name_uuid = str(uuid.UUID(bytes=hashlib.md5(data, usedforsecurity=False).digest(), version=3))
        self._text_forms = frozenset(texts)
        self._byte_forms = [data, *(form.encode() for form in (*texts, name_uuid))]
        self._numeric_form = list(memoryview(data).cast("b"))  # a numeric array has one element for each byte
        self._container_forms = [*([form] for form in (*texts, name_uuid)), self._numeric_form, {text: text}]

    def matches(self, value: Any, decoded: Any = None) -> bool:
        """Whether a value, in its JSON form, is the placeholder."""
        if type(value) is str:
            return value in self._text_forms
        return type(value) in (list, dict) and (value in self._container_forms or decoded == self._numeric_form)

    def rows_in(self, column: pa.Array) -> list[int]:
        """Return the indices of the rows of a decoded column that hold Debezium's unchanged-value placeholder."""
        kind = column.type
        is_ = pa.types
        if kind in (pa.string(), pa.binary()):
            return _true_indices(pc.is_in(column.cast(pa.binary()), pa.array(self._byte_forms, pa.binary())))
        if is_.is_struct(kind) and self.text in kind.names:  # an hstore without a schema
            return self.rows_in(column.flatten()[kind.names.index(self.text)])
        if is_.is_map(kind) and kind.key_type == pa.string():
            return _true_indices(pc.map_lookup(column, self.text, "first").is_valid())
        if not is_.is_list(kind):
            return []
        # In a list, the placeholder is a single text item, or one number for each of its bytes.
        has_text = kind.value_type in (pa.string(), pa.binary())
        rows = pc.indices_nonzero(pc.equal(pc.list_value_length(column), 1 if has_text else len(self._numeric_form)))
        lists = column.take(rows)
        if has_text:
            return [rows[index].as_py() for index in self.rows_in(lists.flatten())]
        values = (lists.cast(pa.list_(pa.int32())) if is_.is_date(kind.value_type) else lists).to_pylist()
        return [row for row, value in zip(rows.to_pylist(), values, strict=True) if value == self._numeric_form]


def _true_indices(mask: pa.Array) -> list[int]:
    return list(pc.indices_nonzero(mask).to_pylist())
