"""Kafka Connect's JSON envelope, whose schema declares the types of the payload and the units of its times."""

from __future__ import annotations

import re
from typing import Any

import pyarrow as pa

from jjq.decoding.connect_types import PRIMITIVES, column_of
from jjq.decoding.declared import Declared, top_level
from jjq.decoding.names import NO_COLUMNS

_TYPES = ("struct", "array", "map", *PRIMITIVES)
_KEPT_SCHEMAS = 16


def is_envelope(value: Any) -> bool:
    if type(value) is not dict or len(value) != 2 or "payload" not in value:
        return False
    schema = value.get("schema", "")
    return schema is None or (type(schema) is dict and schema.get("type") in _TYPES)


def struct_fields(text: str) -> dict[str, str]:
    """The fields of `Struct{a=1,b=x}`, which is how Connect's StringConverter writes a key."""
    _, *parts = re.split(r"(?:^|,)(\w+)=", text.removeprefix("Struct{").removesuffix("}"))
    return dict(zip(parts[::2], parts[1::2], strict=True))


class ConnectSchemas:
    """Remembers the recent schemas, since every record repeats its own."""

    def __init__(self) -> None:
        self._recent: list[tuple[Any, pa.Schema | None, Declared]] = []
        self._table = NO_COLUMNS

    def use_table(self, table: pa.Schema) -> None:
        """Values keep the form that they already have in this table."""
        if table != self._table:
            self._table = table
            self._recent = []

    def unwrap(self, envelope: dict[str, Any]) -> tuple[pa.Schema | None, Any]:
        """The columns that an envelope declares, and its payload. Raises ValueError."""
        schema = envelope["schema"]
        payload = envelope["payload"]
        if schema is None or payload is None:
            return None, payload
        try:
            known = next((each for each in self._recent if each[0] == schema), None)
            if known is None:
                declared = column_of(schema, pa.struct(self._table), exact=False)
                known = schema, top_level(declared.type) if pa.types.is_struct(declared.type) else None, declared
                self._recent = [known, *self._recent[:_KEPT_SCHEMAS]]
            return known[1], known[2].fix(payload)
        except (TypeError, KeyError, AttributeError) as error:
            raise ValueError(f"invalid Kafka Connect schema or payload ({type(error).__name__}: {error})") from None
