"""Kafka Connect's JSON envelope, whose schema declares the types of the payload and the units of its times."""

import re
from typing import Any

import pyarrow as pa

from jjq.decoding.connect_types import PRIMITIVES, column_of
from jjq.decoding.declared import DeclaredType, top_level_columns
from jjq.decoding.names import NO_COLUMNS

_TYPES = ("struct", "array", "map", *PRIMITIVES)
_CACHED_SCHEMAS = 16


def is_envelope(value: Any) -> bool:
    if type(value) is not dict or len(value) != 2 or "payload" not in value:
        return False
    schema = value.get("schema", "")
    return schema is None or (type(schema) is dict and schema.get("type") in _TYPES)


def struct_fields(text: str) -> dict[str, str]:
    """The fields of `Struct{a=1,b=x}`, which is how Connect's StringConverter writes a key."""
    _, *names_and_values = re.split(r"(?:^|,)(\w+)=", text.removeprefix("Struct{").removesuffix("}"))
    return dict(zip(names_and_values[::2], names_and_values[1::2], strict=True))


class ConnectSchemas:
    """Unwraps envelopes. It caches the recent schemas, since every record repeats its own."""

    def __init__(self) -> None:
        self._recent_schemas: list[tuple[Any, pa.Schema | None, DeclaredType]] = []
        self._table = NO_COLUMNS

    def use_table(self, table: pa.Schema) -> None:
        """Sets the target table's schema, so that values keep the form that they already have there."""
        if table != self._table:
            self._table = table
            self._recent_schemas = []

    def unwrap(self, envelope: dict[str, Any]) -> tuple[pa.Schema | None, Any]:
        """Returns the columns that an envelope declares, if any, and its converted payload. Raises ValueError."""
        schema = envelope["schema"]
        payload = envelope["payload"]
        if schema is None or payload is None:
            return None, payload
        try:
            cache_entry = next((candidate for candidate in self._recent_schemas if candidate[0] == schema), None)
            if cache_entry is None:
                declared_type = column_of(schema, pa.struct(self._table), exact=False)
                cache_entry = (
                    schema,
                    top_level_columns(declared_type.type) if pa.types.is_struct(declared_type.type) else None,
                    declared_type,
                )
                self._recent_schemas = [cache_entry, *self._recent_schemas[:_CACHED_SCHEMAS]]
            return cache_entry[1], cache_entry[2].convert(payload)
        except (TypeError, KeyError, AttributeError) as error:
            raise ValueError(f"invalid Kafka Connect schema or payload ({type(error).__name__}: {error})") from None
