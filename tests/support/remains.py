"""Searches every byte that a store keeps, also in compressed buffers and in a shared store's database."""

import contextlib
import re
from collections.abc import Iterable, Iterator
from compression import zstd
from pathlib import Path

import jjq

_ZSTD_FRAME = re.compile(re.escape(b"\x28\xb5\x2f\xfd"))


def find_remains(store: jjq.Store, directories: Iterable[Path], pattern: bytes) -> dict[bytes, set[str]]:
    """Returns each match of a regular expression, with the files below `directories` and the tables that have it."""
    locations: dict[bytes, set[str]] = {}
    for location, content in (*_read_files(directories), *_read_database(store)):
        for text in _decompress(content):
            for match in re.findall(pattern, text):
                locations.setdefault(match, set()).add(location)
    return locations


def _read_files(directories: Iterable[Path]) -> Iterator[tuple[str, bytes]]:
    for directory in directories:
        yield from ((str(path), path.read_bytes()) for path in directory.rglob("*") if path.is_file())


def _read_database(store: jjq.Store) -> Iterator[tuple[str, bytes]]:
    """Yields each value of a shared store's rows. The server's dead rows and log are beyond jjq's reach."""
    if "://" not in store.location:
        return
    driver = store.context.catalog.driver
    with driver.snapshot() as tx:
        tables = tx.connection.execute("SELECT tablename FROM pg_tables WHERE schemaname = %s", [driver.schema])
        for (table,) in tables.fetchall():
            for row in tx.connection.execute(f'SELECT * FROM "{driver.schema}".{table}').fetchall():
                yield from ((table, value if isinstance(value, bytes) else repr(value).encode()) for value in row)


def _decompress(content: bytes) -> Iterator[bytes]:
    """Yields the contents of each Zstandard frame, and the bytes between the frames.

    It finds the frames by their first bytes, so that it also reads packs and unfinished files.
    """
    end = 0
    for frame in _ZSTD_FRAME.finditer(content):
        if frame.start() < end:
            continue
        with contextlib.suppress(zstd.ZstdError):
            decompressor = zstd.ZstdDecompressor()
            yield decompressor.decompress(content[frame.start() :])
            if decompressor.eof:
                yield content[end : frame.start()]
                end = len(content) - len(decompressor.unused_data)
    yield content[end:]
