"""Waits for the background threads of a store that is closing."""

import contextlib
import threading


def join_thread(thread: threading.Thread | None, timeout: float | None = None) -> None:
    """Waits for a thread to end, unless there is none, it is the calling thread, or it can no longer run.

    A finaliser may close a store after the exit handlers, when the interpreter has stopped all other threads.
    """
    if thread is not None and thread is not threading.current_thread():
        with contextlib.suppress(PythonFinalizationError):
            thread.join(timeout)
