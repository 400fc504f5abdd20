"""Cleanup that completes despite Ctrl-C and other exceptions from signal handlers."""

import threading
from collections.abc import Callable
from typing import Any

_MAX_RETRIES = 100  # bounds the retries of an action that fails by itself


def in_main_thread() -> bool:
    """Whether signal handlers run in this thread, so that any call in it can raise their exceptions."""
    return threading.get_ident() == threading.main_thread().ident


def despite_interrupts(action: Callable[..., object], *args: Any, retries: int = _MAX_RETRIES) -> None:
    """Repeat an idempotent action until it completes, then raise the last exception, if any.

    This survives repeated Ctrl-C. Python cannot guard against an interrupt on entry to this function.
    """
    try:
        action(*args)
    except BaseException:
        if retries:
            despite_interrupts(action, *args, retries=retries - 1)
        raise
