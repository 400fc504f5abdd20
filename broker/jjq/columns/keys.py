"""Record keys from a column. A key is the value's text, which must not change when the column is widened."""

from decimal import Decimal
from typing import Any

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.casting import cast, decode_dictionary
from jjq.columns.schema import is_bytes, is_uuid
from jjq.errors import SchemaMismatch

# Field metadata with the form that a column's keys had before it was widened: `float`, or a number of decimal places.
KEY_FORM = b"jjq.key_form"
_FLOAT = b"float"


def keep_key_form(old_field: pa.Field, new_field: pa.Field) -> pa.Field:
    """Return the widened `new_field`, with metadata that keeps the text of its record keys unchanged.

    A key is a value's text, and a double or a decimal of another scale would print the same value differently.
    """
    if KEY_FORM in (old_field.metadata or {}):
        return new_field
    scale = getattr(old_field.type, "scale", 0)
    if pa.types.is_float32(old_field.type) and pa.types.is_float64(new_field.type):
        return new_field.with_metadata({**(new_field.metadata or {}), KEY_FORM: _FLOAT})
    if pa.types.is_decimal(new_field.type) and new_field.type.scale != scale:
        return new_field.with_metadata({**(new_field.metadata or {}), KEY_FORM: b"%d" % scale})
    return new_field


def column_keys(values: pa.ChunkedArray, field: pa.Field) -> Any:
    """Encode the values of the topic's column `field` as record keys.

    If the column was widened, values that fit its former type are printed as that type, so their keys do not change.
    """
    form = (field.metadata or {}).get(KEY_FORM, b"")
    if form == _FLOAT and pa.types.is_float64(field.type):
        floats = values.cast(pa.float32(), safe=False)
        return pc.if_else(pc.equal(floats.cast(field.type), values), key_bytes(floats), key_bytes(values))
    if form.isdigit() and pa.types.is_decimal(field.type):
        decimals = values.unique().drop_null()
        texts = pa.array([_decimal_text(value, int(form)) for value in decimals.to_pylist()], pa.binary())
        return texts.take(pc.index_in(values, decimals))
    return key_bytes(values)


def _decimal_text(value: Decimal, scale: int) -> str:
    """The text with `scale` decimal places, or with as many more as the value needs."""
    integer_digits, _, fraction = f"{value:f}".partition(".")
    return str(Decimal(f"{integer_digits}.{fraction.rstrip('0').ljust(scale, '0')}"))


def key_bytes(keys: Any) -> Any:
    """Keys as bytes: binary as it is, text as UTF-8, anything else as its text."""
    try:
        keys = cast(keys, pa.string(), "key") if is_uuid(keys.type) else decode_dictionary(keys)
        if pa.types.is_float32(keys.type) or pa.types.is_float64(keys.type):
            keys = pc.add(keys, pa.scalar(0, keys.type))  # -0.0 equals 0.0, and the sum has no sign
        return (keys if is_bytes(keys.type) else keys.cast(pa.string())).cast(pa.binary())
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
        raise SchemaMismatch(f"keys of type {keys.type} cannot be converted to bytes: {error}") from error
