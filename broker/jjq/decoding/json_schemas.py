"""Corrects the types that were inferred for new columns, where a registered JSON Schema says more than the values.

A JSON Schema can be open, recursive and very wide, so the values still decide which columns exist. Records are not
validated. A `$ref` is only looked up among the documents that the registry has sent, and never fetched from its URL.
"""

import contextlib
import json
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple
from urllib.parse import unquote

import pyarrow as pa

from jjq.columns.provisional import apply_replacements, find_replacements, is_placeholder, known_type, leaves_by_path
from jjq.decoding.inference import inferred_field
from jjq.decoding.names import TableRules, column_name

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

    def resolve_reference(self) -> Iterator[Subschema]:
        """Yield the subschema that `$ref` points to, or nothing if it is absent or cannot be resolved."""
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
        type_names = self.keywords.get("type")
        if type_names is not None:
            return set(map(str, type_names if isinstance(type_names, list) else [type_names])) - {"null"}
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
    new_schema: pa.Schema,
    old_schema: pa.Schema,
    schemas: Sequence[Subschema],
    objects: Collection[Any],
    rules: TableRules,
    rescue: bool,
) -> pa.Schema:
    """Use the registered JSON Schemas to correct the fields that inference added to `old_schema`.

    The `sequence_by` column keeps its inferred type, because times and numbers sort differently as text. A key column
    can only be corrected to text, so that it never becomes a double.
    """
    key_names = {name.lower() for name in rules.key}
    corrected_fields = _correct_fields(new_schema, old_schema, _expand_alternatives(schemas), objects, rescue)
    fields = []
    for field, corrected_field in zip(new_schema, corrected_fields, strict=True):
        is_sequence = field.name.lower() == (rules.sequence_by or "").lower()
        is_other_key = field.name.lower() in key_names and corrected_field.type != pa.string()
        fields.append(field if is_sequence or is_other_key else corrected_field)
    return _keep_earlier_types(pa.schema(fields), new_schema, rules.before_rebuild)


def _keep_earlier_types(
    corrected_schema: pa.Schema, inferred_schema: pa.Schema, before_rebuild: pa.Schema
) -> pa.Schema:
    """Undo the correction of each field whose inferred type is the type that it had before a rebuild.

    Readers already know such a field, so its type should not change.
    """
    earlier_types = {path: field.type for path, field in leaves_by_path(before_rebuild).items()}
    corrected_paths = leaves_by_path(corrected_schema)
    unchanged_fields = {
        path: field
        for path, field in leaves_by_path(inferred_schema).items()
        if path in corrected_paths and field.type == earlier_types.get(path)
    }
    return apply_replacements(corrected_schema, unchanged_fields)


def _expand_alternatives(schemas: Iterable[Subschema]) -> list[Subschema]:
    """Return the subschemas that may apply to one value, following references and combinations."""
    by_identity: dict[int, Subschema] = {}
    stack = list(schemas)
    while stack:
        schema = stack.pop()
        if id(schema.keywords) not in by_identity:
            by_identity[id(schema.keywords)] = schema
            stack += schema.resolve_reference()
            stack += schema.children(*_COMBINATIONS)
    return list(by_identity.values())


def _child_schemas(schemas: Sequence[Subschema], *keywords: str) -> list[Subschema]:
    return _expand_alternatives([*schema.children(*keywords) for schema in schemas])


def _property_schemas(schemas: Sequence[Subschema]) -> dict[str, list[Subschema]]:
    """Return the subschemas of each property, by the name of its column in lower case."""
    by_name: dict[str, list[Subschema]] = {}
    for schema in schemas:
        for properties in schema.children("properties"):
            for name in properties.keywords:
                by_name.setdefault(column_name(name).lower(), []).extend(properties.children(name))
    return by_name


def _other_property_schemas(schemas: Sequence[Subschema]) -> list[Subschema]:
    """Return the subschemas of the properties that are not listed, or none if a pattern may describe them instead.

    Patterns are not evaluated, because a regular expression can take exponential time.
    """
    if any(schema.keywords.get("patternProperties") for schema in schemas):
        return []
    return _child_schemas(schemas, "additionalProperties")


def _correct_fields(
    fields: Iterable[pa.Field],
    old_fields: Iterable[pa.Field],
    schemas: Sequence[Subschema],
    objects: Collection[Any],
    rescue: bool,
) -> Iterator[pa.Field]:
    """Yield the inferred `fields` with the types that the JSON Schemas declare.

    Only new fields and placeholders (lists or maps that have had no items) can get another type.
    """
    old_fields_by_name = {field.name: field for field in old_fields}
    properties = _property_schemas(schemas)
    other_properties = _other_property_schemas(schemas)
    for field in fields:
        old_field = old_fields_by_name.get(field.name)
        if old_field is not None and old_field.equals(field, check_metadata=True):
            yield field
            continue
        field_schemas = _expand_alternatives(properties.get(column_name(field.name).lower(), other_properties))
        values = [parent.get(field.name) for parent in objects if type(parent) is dict]
        if old_field is not None and not is_placeholder(old_field):
            yield field.with_type(_correct_type(field.type, old_field.type, field_schemas, values, rescue))
            continue
        new_field = inferred_field(field.name, _correct_type(known_type(field), None, field_schemas, values, rescue))
        can_change = old_field is None or find_replacements([old_field], [new_field])
        yield new_field if can_change else field


def _correct_type(
    new_type: pa.DataType,
    old_type: pa.DataType | None,
    schemas: Sequence[Subschema],
    values: Sequence[Any],
    rescue: bool,
) -> pa.DataType:
    """Correct the inferred `new_type` of some values, using their JSON Schemas.

    If the column already exists with `old_type`, only its new nested fields can change.
    """
    json_types = set[str]().union(*(schema.json_types() for schema in schemas))
    if "number" in json_types:
        json_types.discard("integer")
    if old_type is None and len(json_types) > 1:
        # The schema allows several types. A text column stores any of them as JSON, except with `rescue`, which would
        # move all non-text values to the rescued column.
        if not rescue or pa.types.is_temporal(new_type):
            return pa.string()
    elif old_type is None and json_types - {"object", "array"}:
        return _scalar_type(json_types.pop(), new_type, schemas, values)
    if pa.types.is_struct(new_type):
        return pa.struct(_correct_fields(new_type, old_type or (), schemas, values, rescue))
    if pa.types.is_list(new_type):
        items = [*value for value in values if type(value) is list]
        old_items = None if old_type is None else old_type.value_type
        item_type = _correct_type(
            new_type.value_type, old_items, _child_schemas(schemas, "items", "prefixItems"), items, rescue
        )
        return pa.list_(new_type.value_field.with_type(item_type))
    if pa.types.is_map(new_type) and not _property_schemas(schemas):
        items = [*value.values() for value in values if type(value) is dict]
        old_items = None if old_type is None else old_type.item_type
        item_type = _correct_type(new_type.item_type, old_items, _other_property_schemas(schemas), items, rescue)
        return pa.map_(new_type.key_field, new_type.item_field.with_type(item_type))
    return new_type


def _scalar_type(
    json_type: str, inferred_type: pa.DataType, schemas: Sequence[Subschema], values: Sequence[Any]
) -> pa.DataType:
    """Return the column type for a scalar JSON Schema type, or `inferred_type` if that needs no correction."""
    if json_type == "string":
        formats = [schema.keywords.get("format") for schema in schemas if schema.json_types()]
        is_time = all(name in _TIME_FORMATS for name in formats)
        return inferred_type if is_time else pa.string()  # only the values show whether times have a zone
    if json_type == "number" and inferred_type == pa.int64():
        fits_double = all(abs(value) <= 1 << 53 for value in values if type(value) is int)
        return pa.float64() if fits_double else inferred_type
    return inferred_type
