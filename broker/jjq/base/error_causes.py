"""Tells damage from errors that say nothing about the data: a lack of resources, or a file that cannot be read."""

import errno
import re

from jjq.errors import JjqError, StoreError

USE_TEMPORARY = "use a temporary file in"  # the `operation` of a StoreError
_SHORTAGE_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EMFILE, errno.ENFILE, errno.ENOMEM)
_UNREADABLE_ERRNOS = (errno.EACCES, errno.EPERM, errno.EIO, errno.ESTALE, errno.ENOTCONN, errno.ETIMEDOUT)
# SQLite and PostgreSQL give no errno.
_SHORTAGE_MESSAGES = re.compile(
    "disk is full|No space left|out of (shared )?memory|temp_file_limit|too many (clients|connections)|connection slots"
)


def is_out_of_space(error: StoreError) -> bool:
    """Returns whether a write to the store failed because it did not fit."""
    return error.details.get("errno") == errno.ENOSPC and error.details.get("operation") != USE_TEMPORARY


def raise_unless_damage(error: Exception) -> None:
    """Raises the error if the data may be intact. Call this before treating an error as damage."""
    if _is_shortage(error) or _is_unreadable(error):
        raise error


def _is_unreadable(error: Exception) -> bool:
    """Whether permissions or a failing disk or mount kept a file from being read."""
    return any(number in _UNREADABLE_ERRNOS for number in _errnos(error))


def _is_shortage(error: Exception) -> bool:
    return (
        isinstance(error, MemoryError)
        or any(number in _SHORTAGE_ERRNOS for number in _errnos(error))
        or (isinstance(error, JjqError) and error.details.get("operation") == USE_TEMPORARY)
        or _SHORTAGE_MESSAGES.search(str(error)) is not None
    )


def _errnos(error: Exception) -> tuple[object, ...]:
    details = error.details if isinstance(error, JjqError) else {}
    return details.get("errno"), getattr(error, "errno", None), getattr(error.__cause__, "errno", None)
