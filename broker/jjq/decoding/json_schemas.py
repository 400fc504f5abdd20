"""Corrects the types that were inferred for new columns, where a registered JSON Schema says more than the values.

A JSON Schema can be open, recursive and very wide, so the values still decide which columns exist. Records are not
validated. A `$ref` is only looked up among the documents that the registry has sent, and never fetched from its URL.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple
from urllib.parse import unquote

import pyarrow as pa

from jjq.columns.provisional import is_placeholder, known_type, leaves, replaced, replacements
from jjq.decoding.inference import inferred_field
from jjq.decoding.names import Rules, column_name

_JSON_TYPES = {str: "string", bool: "boolean", int: "integer", float: "number", dict: "object", list: "array"}
_COMBINATIONS = ("allOf", "anyOf", "oneOf", "then", "else")
_TIME_FORMATS = ("date", "date-time")


class Subschema(NamedTuple):
    """A part of a JSON Schema, the document that contains it, and the documents that it can refer to by name."""

    keywords: dict[str, Any]
    document: Any
    documents: dict[str, Any]

    def children(self, *keywords: str) -> Iterator[Subschema]:
        """Yield the subschemas under keywords that each have one, or a list of them."""
        for keyword in keywords:
            value = self.keywords.get(keyword)
            for child in value if isinstance(value, list) else [value]:
                if isinstance(child, dict):
                    yield self._replace(keywords=child)

    def referenced(self) -> Iterator[Subschema]:
        reference = self.keywords.get("$ref")
        if not isinstance(reference, str):
            return
        name, _, pointer = reference.partition("#")
        if pointer and not pointer.startswith("/"):  # an anchor
            return
        with contextlib.suppress(LookupError, TypeError, ValueError):
            document = self.documents[name] if name else self.document
            target = document
            for step in unquote(pointer).split("/")[1:]:
                key = step.replace("~1", "/").replace("~0", "~")
                target = target[int(key)] if isinstance(target, list) else target[key]
            if isinstance(target, dict):
                yield Subschema(target, document, self.documents)

    def json_types(self) -> set[str]:
        declared = self.keywords.get("type")
        if declared is not None:
            return set(map(str, declared if isinstance(declared, list) else [declared])) - {"null"}
        choices = self.keywords.get("enum")
        if not isinstance(choices, list):
            choices = [self.keywords.get("const")]
        return {_JSON_TYPES[type(choice)] for choice in choices if choice is not None}


def parse_schema(sources: Sequence[tuple[str, str]]) -> Subschema:
    """Parse the names and texts of a schema's references, followed by its own. Raises ValueError."""
    documents = {}
    document = None
    for name, text in sources:
        document = json.loads(text)
        documents[name] = document
        if isinstance(document, dict) and "$id" in document:
            documents[str(document["$id"])] = document
    return Subschema(document if isinstance(document, dict) else {}, document, documents)


def with_registered_types(
    inferred: pa.Schema, present: pa.Schema, schemas: Sequence[Subschema], objects: Collection[Any], rules: Rules
) -> pa.Schema:
    """Correct the fields that inference has added to the `present` columns for some objects.

    A sequence keeps its inferred type, because times and numbers have another order as text. A key is never a double.
    """
    key_names = {name.lower() for name in rules.key}
    corrected_fields = _correct_fields(inferred, present, _alternatives(schemas), objects)
    fields = []
    for field, corrected in zip(inferred, corrected_fields, strict=True):
        is_sequence = field.name.lower() == (rules.sequence_by or "").lower()
        is_other_key = field.name.lower() in key_names and corrected.type != pa.string()
        fields.append(field if is_sequence or is_other_key else corrected)
    return _keep_earlier_types(pa.schema(fields), inferred, rules.before_rebuild)


def _keep_earlier_types(corrected: pa.Schema, inferred: pa.Schema, before_rebuild: pa.Schema) -> pa.Schema:
    """Undo the corrections of the fields that already had their inferred type, since these are not new to readers."""
    earlier_types = {path: field.type for path, field in leaves(before_rebuild).items()}
    corrected_paths = leaves(corrected)
    unchanged_fields = {
        path: field
        for path, field in leaves(inferred).items()
        if path in corrected_paths and field.type == earlier_types.get(path)
    }
    return replaced(corrected, unchanged_fields)


def _alternatives(schemas: Iterable[Subschema]) -> list[Subschema]:
    """Return the subschemas that may apply to one value, following references and combinations."""
    by_identity: dict[int, Subschema] = {}
    pending = list(schemas)
    while pending:
        schema = pending.pop()
        if id(schema.keywords) not in by_identity:
            by_identity[id(schema.keywords)] = schema
            pending += schema.referenced()
            pending += schema.children(*_COMBINATIONS)
    return list(by_identity.values())


def _children(schemas: Sequence[Subschema], *keywords: str) -> list[Subschema]:
    return _alternatives(child for schema in schemas for child in schema.children(*keywords))


def _properties(schemas: Sequence[Subschema]) -> dict[str, list[Subschema]]:
    """Return the subschemas of each property, by the name of its column in lower case."""
    by_name: dict[str, list[Subschema]] = {}
    for schema in schemas:
        for properties in schema.children("properties"):
            for name in properties.keywords:
                by_name.setdefault(column_name(name).lower(), []).extend(properties.children(name))
    return by_name


def _correct_fields(
    inferred: Iterable[pa.Field], present: Iterable[pa.Field], schemas: Sequence[Subschema], objects: Collection[Any]
) -> Iterator[pa.Field]:
    present_by_name = {field.name: field for field in present}
    properties = _properties(schemas)
    other_properties = _children(schemas, "additionalProperties")
    for field in inferred:
        old_field = present_by_name.get(field.name)
        if old_field is not None and old_field.equals(field, check_metadata=True):
            yield field
            continue
        field_schemas = _alternatives(properties.get(column_name(field.name).lower(), other_properties))
        values = [parent.get(field.name) for parent in objects if type(parent) is dict]
        if old_field is not None and not is_placeholder(old_field):
            yield field.with_type(_correct_type(field.type, old_field.type, field_schemas, values))
            continue
        corrected = inferred_field(field.name, _correct_type(known_type(field), None, field_schemas, values))
        can_change = old_field is None or replacements([old_field], [corrected])
        yield corrected if can_change else field


def _correct_type(
    inferred: pa.DataType, present: pa.DataType | None, schemas: Sequence[Subschema], values: Sequence[Any]
) -> pa.DataType:
    """Return the type for some values. Within a `present` type, only new fields change."""
    json_types = set[str]().union(*(schema.json_types() for schema in schemas))
    if "number" in json_types:
        json_types.discard("integer")
    if present is None and len(json_types) > 1:
        return pa.string()  # it takes the other values as JSON
    if present is None and json_types - {"object", "array"}:
        return _scalar_type(json_types.pop(), inferred, schemas, values)
    if pa.types.is_struct(inferred):
        return pa.struct(_correct_fields(inferred, present or (), schemas, values))
    if pa.types.is_list(inferred):
        items = [item for value in values if type(value) is list for item in value]
        present_items = None if present is None else present.value_type
        item_type = _correct_type(inferred.value_type, present_items, _children(schemas, "items", "prefixItems"), items)
        return pa.list_(inferred.value_field.with_type(item_type))
    if pa.types.is_map(inferred) and not _properties(schemas):
        items = [item for value in values if type(value) is dict for item in value.values()]
        present_items = None if present is None else present.item_type
        item_type = _correct_type(inferred.item_type, present_items, _children(schemas, "additionalProperties"), items)
        return pa.map_(inferred.key_field, inferred.item_field.with_type(item_type))
    return inferred


def _scalar_type(
    json_type: str, inferred: pa.DataType, schemas: Sequence[Subschema], values: Sequence[Any]
) -> pa.DataType:
    if json_type == "string":
        formats = [schema.keywords.get("format") for schema in schemas if schema.json_types()]
        is_time = all(name in _TIME_FORMATS for name in formats)
        return inferred if is_time else pa.string()  # only the values show whether times have a zone
    if json_type == "number" and inferred == pa.int64():
        fits_double = all(abs(value) <= 1 << 53 for value in values if type(value) is int)
        return pa.float64() if fits_double else inferred
    return inferred
