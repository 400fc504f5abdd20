"""The authorities with which this process has reached its brokers, for the time in which a `tlsCa` file is ahead of them.

A new process can read only the new file, so the driver sends these public certificates with its tasks.
"""

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

_MAX_BYTES = 16 << 10  # a larger file is a bundle of public authorities, which is too much to send with each task

_working_authorities: dict[tuple[str, str | None], bytes] = {}  # by broker URL and file


def read_authorities(path: str | None) -> bytes:
    """Return the contents of a `tlsCa` file, or no bytes if it cannot be read."""
    if path is None:
        return b""
    try:
        return Path(path).read_bytes()
    except OSError, ValueError:  # connecting reports it
        return b""


def remember(url: str, path: str | None, authorities: bytes) -> None:
    """Record the contents of a file with which a connection has succeeded, if they are fit to be sent."""
    if len(authorities) > _MAX_BYTES or b"PRIVATE KEY" in authorities:
        authorities = b""
    _working_authorities[str(url), path] = authorities


def last_working_authorities(url: str, path: str | None) -> bytes:
    """Return the remembered contents of a file, or no bytes."""
    return _working_authorities.get((str(url), path), b"")


@contextlib.contextmanager
def combined_file(old_authorities: bytes, new_authorities: bytes) -> Iterator[str]:
    """Yield the path of a temporary file that has both sets of authorities."""
    with tempfile.NamedTemporaryFile(prefix="jjq-", suffix=".pem") as file:
        file.write(old_authorities + b"\n" + new_authorities)
        file.flush()
        yield file.name
