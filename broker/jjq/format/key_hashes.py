"""Computes the CRC-32C of many record keys, for routing, spills and indexes.

NumPy hashes large batches if it is installed. It is optional because pyarrow imports it wherever it is installed, which
would double the time of `import jjq` in a minimal installation.
"""

import sys
from array import array

import pyarrow as pa

from jjq.base.imports import late_import
from jjq.format.codec import crc32c

_BATCH_KEYS = 1 << 14  # limits the temporary memory, which then stays in the processor's cache
_BULK_KEYS = 512  # fewer keys are hashed faster one by one
_SHORT_KEY_BYTES = 20  # with its offset; NumPy hashes such keys about as fast as Arrow finds their repeats


def hash_keys(keys: pa.Array | pa.ChunkedArray) -> pa.Array:
    """Return the CRC-32C of each binary or large binary value, as uint32. A null has the hash of an empty key."""
    hashes = array("I")
    for chunk in keys.chunks if isinstance(keys, pa.ChunkedArray) else [keys]:
        for start in range(0, len(chunk), _BATCH_KEYS):
            batch = chunk.slice(start, _BATCH_KEYS)
            hashes.frombytes(_hash_batch(batch.fill_null(b"") if batch.null_count else batch))
    return pa.Array.from_buffers(pa.uint32(), len(hashes), [None, pa.py_buffer(hashes)])


def hash_repeating_keys(keys: pa.Array) -> pa.Array:
    """Like `hash_keys`, but hashes each distinct key only once, unless finding the repeats would cost more."""
    if _can_hash_in_bulk(keys) and keys.nbytes <= _SHORT_KEY_BYTES * len(keys):
        return hash_keys(keys)
    encoded_keys = keys.dictionary_encode(null_encoding="encode")
    return hash_keys(encoded_keys.dictionary).take(encoded_keys.indices)


def _can_hash_in_bulk(keys: pa.Array) -> bool:
    return len(keys) >= _BULK_KEYS and sys.modules.get("numpy") is not None


def _hash_batch(keys: pa.Array) -> bytes:
    if _can_hash_in_bulk(keys):
        with late_import():
            from jjq.format import bulk_hashes  # noqa: PLC0415

        if (hashes := bulk_hashes.hash_short_keys(keys)) is not None:
            return hashes
    return array("I", map(crc32c, keys.to_pylist())).tobytes()
