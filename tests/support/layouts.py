"""Sealed files with and without a layout in their footer, and the bytes that are fetched of them."""

import contextlib
from unittest import mock

from jjq.format import layout, statistics
from jjq.storage import batch_size
from jjq.storage.bucket.object_store import ObjectFile


@contextlib.contextmanager
def old_files():
    """Writes as release 0.6 does: small batches, no layout, and no statistics for nested fields."""
    with (
        mock.patch.object(layout, "SMALL_FILE_BYTES", 1 << 40),
        mock.patch.object(batch_size, "TOPIC_BYTES", 0),
        mock.patch.object(statistics, "leaves_by_name", lambda fields: {field.name: field for field in fields}),
    ):
        yield


def new_files():
    """Gives even a small file a layout."""
    return mock.patch.object(layout, "SMALL_FILE_BYTES", 0)


@contextlib.contextmanager
def fetches():
    """Yields a list that gets the length of each range that this process fetches."""
    lengths, read = [], ObjectFile.read
    with mock.patch.object(ObjectFile, "read", lambda file, at, size: lengths.append(size) or read(file, at, size)):
        yield lengths
