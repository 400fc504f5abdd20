"""Conversion between JSON text and rows."""

import json
from typing import Any

from jjq.api.topic import Topic
from jjq.columns.json_rows import fit_row
from jjq.columns.json_values import jsonable
from jjq.errors import SchemaMismatch


def encode_json(content: Any) -> bytes:
    text = json.dumps(jsonable(content), ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    return text.encode("utf-8", "backslashreplace")


def row_for(topic: Topic, value: Any, label: str) -> dict[str, Any]:
    """Convert a JSON value to a row of a topic with a schema. Errors begin with `label`."""
    assert topic.schema is not None
    try:
        return fit_row(value, topic.schema)
    except ValueError as error:
        raise SchemaMismatch(f"{label}: {error}") from error
