"""Detects that the broker is running out of file descriptors."""

import errno

from jjq.system import platform

_SPARE_FILES = 16  # a request opens several files, so requests fail before the last descriptor is taken


def is_out_of_files() -> bool:
    """Return whether too few descriptors are left to serve requests.

    It counts the open ones, because opening spare ones as a test could make a concurrent request fail.
    """
    try:
        return len(platform.open_descriptors()) + _SPARE_FILES > platform.open_file_limit()
    except OSError as error:
        return error.errno in (errno.EMFILE, errno.ENFILE)
