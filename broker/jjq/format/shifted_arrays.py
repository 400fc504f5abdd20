"""Detects lists, maps, text and bytes that pyarrow before version 21 stored wrongly, if their offsets did not start at 0.

It wrote their values from the first offset on, but kept the offsets. Lists then point outside their values, and text
is read from the wrong position. The checksums are those of the wrong bytes, so they cannot show this.
"""

import struct

import pyarrow as pa

_OFFSETS = {
    kind.id: struct.Struct(code)
    for code, kinds in {
        "<i": (pa.string(), pa.binary(), pa.list_(pa.int8()), pa.map_(pa.int8(), pa.int8())),
        "<q": (pa.large_string(), pa.large_binary(), pa.large_list(pa.int8())),
    }.items()
    for kind in kinds
}


def _is_shifted(array: pa.Array) -> bool:
    """Return whether the offsets of a stored array, or of an array nested in it, do not start at 0.

    An array does not count as shifted if all its values are empty, because it then reads correctly with any offsets.
    """
    if not len(array):
        return False
    kind = array.type
    if (offset := _OFFSETS.get(kind.id)) and (first_offset := offset.unpack_from(array.buffers()[1]))[0]:
        return first_offset != offset.unpack_from(array.buffers()[1], len(array) * offset.size)
    if isinstance(array, pa.StructArray):
        return any(_is_shifted(array.field(index)) for index in range(kind.num_fields))
    if isinstance(array, pa.DictionaryArray):
        return _is_shifted(array.dictionary)
    if isinstance(array, pa.ExtensionArray):
        return _is_shifted(array.storage)
    return hasattr(array, "values") and _is_shifted(array.values)


def find_damage(batch: pa.RecordBatch) -> str | None:
    """Describe a batch's damage, or return None. It must come from one message, so that all offsets start at 0."""
    try:
        batch.validate()
    except pa.ArrowInvalid as error:
        return str(error)
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        if _is_shifted(column):
            return f"column {name!r} was written with wrong offsets by a version of pyarrow before 21"
    return None
