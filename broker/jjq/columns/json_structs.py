"""Encodes the structs of a frame as JSON, where the topic has a JSON field. Polars holds dicts as structs."""

import logging
from typing import Any

import pyarrow as pa

from jjq.columns.json_fields import has_json, to_column
from jjq.columns.schema import is_list, match_names

_log = logging.getLogger("jjq.pushing")


def has_structs_for_json(source: pa.DataType, field: pa.Field) -> bool:
    """Return whether values of the type `source` have a struct in the place of a JSON field within `field`."""
    is_ = pa.types
    if not has_json(field):
        return False
    if is_.is_string(field.type):
        return bool(is_.is_struct(source))
    if is_.is_struct(source) and is_.is_struct(field.type):
        pairs = zip(source, matching_fields(source.names, field.type), strict=True)
        return any(target is not None and has_structs_for_json(member.type, target) for member, target in pairs)
    if is_list(source) and is_.is_list(field.type):
        return has_structs_for_json(source.value_type, field.type.value_field)
    return False


def matching_fields(names: list[str], fields: pa.Schema | pa.StructType) -> list[pa.Field | None]:
    """Return the field that each name matches, or None."""
    fields_by_name = {field.name: field for field in fields}
    return [fields_by_name.get(name) for name in match_names(names, fields.names)]


def encode_structs(array: pa.Array, field: pa.Field | None) -> Any:
    """Return the array with JSON text in the places that `has_structs_for_json` finds. Raises ValueError."""
    if field is None or not has_structs_for_json(array.type, field):
        return array
    if pa.types.is_string(field.type):
        return to_column(array.to_pylist(), field)
    mask = array.is_null() if array.null_count else None
    if pa.types.is_struct(field.type):
        members = map(encode_structs, array.flatten(), matching_fields(array.type.names, field.type), strict=False)
        return pa.StructArray.from_arrays(list(members), array.type.names, mask=mask)
    lists = pa.concat_arrays([array.cast(pa.large_list(array.type.value_field))])  # drops the items outside a slice
    return pa.LargeListArray.from_arrays(lists.offsets, encode_structs(lists.values, field.type.value_field), mask=mask)


def warn_of_filled_keys(column: pa.ChunkedArray, field: pa.Field) -> None:
    """Warn if a struct that becomes JSON has a null member, which may stand for a key that its dict lacked."""
    if any(_has_null_member(array, field) for array in column.chunks):
        _log.warning(
            "column %r has structs with null members, which are stored as JSON nulls; Polars gives all dicts of a column "
            "the same keys, so to keep dicts as they are, pass them to push_many or use the dtype pl.Object",
            field.name,
        )


def _has_null_member(array: pa.Array, field: pa.Field | None) -> bool:
    """Check the structs that become JSON. `field` is the topic's field for the array, or the JSON field around it."""
    if field is None or not has_json(field):
        return False
    is_in_json = pa.types.is_string(field.type)
    if is_list(array.type) and (is_in_json or pa.types.is_list(field.type)):
        return _has_null_member(array.flatten(), field if is_in_json else field.type.value_field)
    if not pa.types.is_struct(array.type):
        return False
    members = array.flatten()  # a member of a null struct is null too
    if is_in_json:
        return any(member.null_count > array.null_count or _has_null_member(member, field) for member in members)
    is_struct = pa.types.is_struct(field.type)
    return is_struct and any(
        map(_has_null_member, members, matching_fields(array.type.names, field.type), strict=False)
    )
