"""Makes a file or directory unreadable for a while: with real permissions, or as a failing disk would."""

import builtins
import contextlib
import ctypes
import errno
import io
import os
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

_CAPABILITY_VERSION = 0x20080522
_IGNORE_PERMISSIONS = 1 << 1 | 1 << 2  # CAP_DAC_OVERRIDE and CAP_DAC_READ_SEARCH


@contextlib.contextmanager
def _obeying_permissions() -> Iterator[None]:
    """Make root obey permissions, in this thread and in those that it starts. Another user could not import modules."""
    if os.geteuid() != 0:
        yield
        return
    libc = ctypes.CDLL(None)
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0)
    capabilities = (ctypes.c_uint32 * 6)()  # the first word is the effective set
    assert libc.capget(header, capabilities) == 0
    effective = capabilities[0]
    capabilities[0] &= ~_IGNORE_PERMISSIONS
    assert libc.capset(header, capabilities) == 0
    try:
        yield
    finally:
        capabilities[0] = effective
        assert libc.capset(header, capabilities) == 0


@contextlib.contextmanager
def denied(path: Path) -> Iterator[int]:
    """Take all permissions from a path. Yields the errno."""
    mode = path.stat().st_mode
    path.chmod(0)
    try:
        with _obeying_permissions():
            yield errno.EACCES
    finally:
        with contextlib.suppress(FileNotFoundError):  # a file can be replaced or removed without being read
            path.chmod(mode)


@contextlib.contextmanager
def failing(path: Path) -> Iterator[int]:
    """Fail Python's attempts to inspect, list or open a path, or anything below it. Yields the errno."""

    def wrap(function):
        def call(target=".", *arguments, **options):
            if isinstance(target, (str, Path)) and Path(target).is_relative_to(path):
                raise OSError(errno.EIO, os.strerror(errno.EIO), str(target))
            return function(target, *arguments, **options)

        return call

    functions = [(os, name) for name in ("stat", "lstat", "listdir", "scandir", "open", "mkdir")]
    with contextlib.ExitStack() as stack:
        for module, name in [*functions, (io, "open"), (builtins, "open")]:
            stack.enter_context(mock.patch.object(module, name, wrap(getattr(module, name))))
        yield errno.EIO
