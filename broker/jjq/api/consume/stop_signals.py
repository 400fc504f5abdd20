"""Passes SIGTERM and SIGINT to the workers of the main thread, and restores the program's handlers afterwards."""

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

from jjq.base.forks import register_at_fork
from jjq.base.interrupts import in_main_thread

_SIGNALS = (signal.SIGTERM, signal.SIGINT)

_listeners: list[Callable[[int], None]] = []  # the workers of the main thread
_replaced_handlers: dict[int, Any] = {}  # the program's own signal handlers
_masks: dict[int, set[int | signal.Signals]] = {}  # the signals that each forking thread had blocked before


def _on_signal(number: int, frame: FrameType | None) -> None:
    """Tells the workers of a signal, and then passes it to the program's own handler."""
    for listener in _listeners:
        listener(number)
    previous_handler = _replaced_handlers.get(number)
    would_interrupt_workers = bool(_listeners) and previous_handler is signal.default_int_handler
    if callable(previous_handler) and not would_interrupt_workers:
        previous_handler(number, frame)  # such as a web server's, which must stop too
    elif not _listeners and signal.getsignal(number) is _on_signal:
        # Other code has reinstalled this handler after the workers ended, so take the signal's default action.
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)


@contextlib.contextmanager
def forward_stop_signals(listener: Callable[[int], None]) -> Iterator[None]:
    """In the main thread, passes SIGTERM and SIGINT to `listener` in place of their default actions."""
    if not in_main_thread():
        yield
        return
    _listeners.append(listener)
    try:
        for number in _SIGNALS:
            # Only the first listener installs `_on_signal`. A handler that the program has installed since may call
            # `_on_signal`, so wrapping that handler could make the two call each other forever.
            if len(_listeners) == 1 and signal.getsignal(number) not in (signal.SIG_IGN, None, _on_signal):
                _replaced_handlers[number] = signal.signal(number, _on_signal)
        yield
    finally:
        if listener in _listeners:  # a forked child has none
            _listeners.remove(listener)
        if not _listeners:
            _restore_handlers()


def _restore_handlers() -> None:
    for number, previous_handler in _replaced_handlers.items():
        if signal.getsignal(number) is _on_signal:
            signal.signal(number, previous_handler)


def _before_fork() -> None:
    """Blocks the signals, because a child would lose one that arrives before it has restored the handlers."""
    if _listeners:
        _masks[threading.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)


def _after_fork() -> None:
    mask = _masks.pop(threading.get_ident(), None)
    if mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _after_fork_in_child() -> None:
    _listeners.clear()
    _restore_handlers()
    _after_fork()


register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child)
