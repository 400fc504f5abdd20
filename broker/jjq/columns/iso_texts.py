"""Formats a column of dates or timestamps in bulk, as `jsonable` formats each value."""

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.buffers import binary_array
from jjq.columns.coercion import first_out_of_range

_TYPES = (pa.date32(), pa.timestamp("us"), pa.timestamp("us", "UTC"))
_EMPTY, _QUOTE, _UTC_AND_QUOTE = binary_array([b"", b'"', b'Z"'], pa.string())


def quoted_iso_texts(column: pa.Array) -> pa.Array | None:
    """Return each value as a JSON string. Return None for other types, or for a year outside 1 to 9999."""
    if column.type not in _TYPES or first_out_of_range(column) is not None:
        return None
    if pa.types.is_date(column.type):
        return pc.binary_join_element_wise(_QUOTE, column.cast(pa.string()), _QUOTE, _EMPTY)
    texts = column.view(pa.timestamp("us")).cast(pa.string())
    texts = pc.binary_replace_slice(texts, 10, 11, "T")  # the space between the date and the time
    texts = pc.replace_substring(texts, ".000000", "")
    suffix = _UTC_AND_QUOTE if column.type.tz else _QUOTE
    return pc.binary_join_element_wise(_QUOTE, texts, suffix, _EMPTY)
