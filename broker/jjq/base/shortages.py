"""Tells a lack of disk space, memory, open files or connections from damage."""

import errno
import re

from jjq.errors import JjqError

USE_TEMPORARY = "use a temporary file in"  # the `operation` of a StoreError
_SHORTAGE_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EMFILE, errno.ENFILE, errno.ENOMEM)
# SQLite and PostgreSQL give no errno.
_SHORTAGE_MESSAGES = re.compile(
    "disk is full|No space left|out of (shared )?memory|temp_file_limit|too many (clients|connections)|connection slots"
)


def raise_if_shortage(error: Exception) -> None:
    """Raises the error if a lack of resources caused it. Call this before treating an error as damage."""
    details = error.details if isinstance(error, JjqError) else {}
    numbers = details.get("errno"), getattr(error, "errno", None), getattr(error.__cause__, "errno", None)
    if (
        isinstance(error, MemoryError)
        or any(number in _SHORTAGE_ERRNOS for number in numbers)
        or details.get("operation") == USE_TEMPORARY
        or _SHORTAGE_MESSAGES.search(str(error))
    ):
        raise error
