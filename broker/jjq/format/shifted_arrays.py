"""Guards against a fault of pyarrow before version 21, with lists, maps, text and bytes whose offsets do not start at 0.

It writes their values from the first offset on, but keeps the offsets. Lists then point outside their values, and text
is read from the wrong position. The checksums are those of the wrong bytes, so they cannot show this.
"""

from __future__ import annotations

import struct

import pyarrow as pa

_IS_AFFECTED = int(pa.__version__.partition(".")[0]) < 21
_OFFSETS = {
    kind.id: struct.Struct(code)
    for code, kinds in {
        "<i": (pa.string(), pa.binary(), pa.list_(pa.int8()), pa.map_(pa.int8(), pa.int8())),
        "<q": (pa.large_string(), pa.large_binary(), pa.large_list(pa.int8())),
    }.items()
    for kind in kinds
}


def _is_shifted(array: pa.Array, stored: bool = False) -> bool:
    """Return whether the offsets of an array, or of an array nested in it, do not start at 0.

    `stored` means that the array was read from a file. Such an array does not count as shifted if all its values are
    empty, because it then reads correctly with any offsets.
    """
    if not len(array):
        return False
    kind = array.type
    if (offset := _OFFSETS.get(kind.id)) and (first_offset := offset.unpack_from(array.buffers()[1]))[0]:
        return not stored or first_offset != offset.unpack_from(array.buffers()[1], len(array) * offset.size)
    if isinstance(array, pa.StructArray):
        return any(_is_shifted(array.field(index), stored) for index in range(kind.num_fields))
    if isinstance(array, pa.DictionaryArray):
        return _is_shifted(array.dictionary, stored)
    if isinstance(array, pa.ExtensionArray):
        return _is_shifted(array.storage, stored)
    return hasattr(array, "values") and _is_shifted(array.values, stored)


def _rebase_offsets(array: pa.Array) -> pa.Array:
    if isinstance(array, pa.DictionaryArray):
        return pa.DictionaryArray.from_arrays(
            array.indices, _rebase_offsets(array.dictionary), ordered=array.type.ordered
        )
    return pa.concat_arrays([array, array.slice(0, 0)])


def normalise_offsets(batch: pa.RecordBatch) -> pa.RecordBatch:
    """A batch with the same values that this version of pyarrow writes correctly."""
    if not _IS_AFFECTED or not any(map(_is_shifted, batch.columns)):
        return batch
    columns = [_rebase_offsets(column) if _is_shifted(column) else column for column in batch.columns]
    return pa.RecordBatch.from_arrays(columns, schema=batch.schema)


def find_damage(batch: pa.RecordBatch) -> str | None:
    """Describe a batch's damage, or return None. It must come from one message, so that all offsets start at 0."""
    try:
        batch.validate()
    except pa.ArrowInvalid as error:
        return str(error)
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        if _is_shifted(column, stored=True):
            return f"column {name!r} was written with wrong offsets by a version of pyarrow before 21"
    return None
