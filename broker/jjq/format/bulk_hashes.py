"""Computes the CRC-32C of many short keys with NumPy. Callers use `key_hashes.hash_keys`.

A CRC is linear: that of a key is the CRC of as many zeros, XOR one table entry for each byte. The entry depends only on
the byte and on its distance from the key's end, so all keys are hashed together, one distance at a time.
"""

import numpy as np
import pyarrow as pa

from jjq.format.codec import crc32c

_MAX_LENGTH = 40  # longer keys are hashed faster one by one
_KEYS_PER_STEP = 64  # the fixed cost of one distance is repaid by about this many keys
_OFFSET_TYPES: dict[pa.DataType, np.dtype[np.signedinteger]] = {
    pa.binary(): np.dtype(np.int32),
    pa.large_binary(): np.dtype(np.int64),
}

_HASHES_OF_ZEROS = np.array([crc32c(bytes(length)) for length in range(_MAX_LENGTH + 1)], np.uint32)
_ENTRIES = [  # by distance, and then by byte
    np.array([crc32c(bytes([byte]) + bytes(distance)) for byte in range(256)], np.uint32) ^ hash_of_zeros
    for distance, hash_of_zeros in enumerate(_HASHES_OF_ZEROS[1:])
]


def hash_short_keys(keys: pa.Array) -> bytes | None:
    """Return the keys' hashes as packed uint32, or None if hashing them one by one is faster.

    There must be at least one key, and no null.
    """
    if (offset_type := _OFFSET_TYPES.get(keys.type)) is None:
        return None
    _, offset_buffer, data_buffer = keys.buffers()
    offsets = np.frombuffer(offset_buffer, offset_type, len(keys) + 1, keys.offset * offset_type.itemsize)
    lengths = np.diff(offsets)
    min_length = int(lengths.min())
    max_length = int(lengths.max())
    if max_length > min(_MAX_LENGTH, len(keys) // _KEYS_PER_STEP):
        return None
    data = np.frombuffer(data_buffer or b"", np.uint8)
    hashes = _HASHES_OF_ZEROS.take(lengths)
    positions = offsets[1:].astype(np.intp)
    for distance in range(max_length):
        if min_length == max_length:
            key_bytes = data[offsets[1] - 1 - distance : offsets[-1] : max_length]
        else:
            positions -= 1
            key_bytes = data.take(positions, mode="clip")
        if distance >= min_length:
            key_bytes *= lengths > distance  # a zero before a key's start has the entry 0
        hashes ^= _ENTRIES[distance].take(key_bytes, mode="wrap")  # the fastest mode; no byte is out of range
    return bytes(hashes)
