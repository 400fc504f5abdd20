"""Lets an event loop try a call itself, and hand it to a thread only if it would wait for a lock, a sync or the catalog.

Only calls that document it can be repeated after WouldBlock.
"""

import threading
from collections.abc import Callable


class WouldBlock(BaseException):
    """The call must run in a thread. This is a BaseException so that `except Exception` does not catch it."""


class _ThreadState(threading.local):
    may_block = True


thread = _ThreadState()


def before_blocking() -> None:
    """Raises WouldBlock if this thread is inside `without_blocking`."""
    if not thread.may_block:
        raise WouldBlock


def without_blocking[**Arguments, Result](
    call: Callable[Arguments, Result], *args: Arguments.args, **kwargs: Arguments.kwargs
) -> Result:
    """Makes a call that raises WouldBlock where it would otherwise wait."""
    could_block = thread.may_block
    thread.may_block = False
    try:
        return call(*args, **kwargs)
    finally:
        thread.may_block = could_block
