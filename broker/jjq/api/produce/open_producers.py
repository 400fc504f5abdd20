"""The producers of a process, and what happens to them when a store closes or the process exits or forks."""

import atexit
import logging
import weakref
from collections.abc import Callable
from typing import Any

lazy import pyarrow as pa

from jjq.base.checks import counted
from jjq.base.forks import register_at_exit, register_at_fork
from jjq.base.imports import hide_lazy_imports

__dir__ = hide_lazy_imports(globals())

log = logging.getLogger("jjq.producer")

producers: weakref.WeakSet[Any] = weakref.WeakSet()  # a producer's thread keeps it alive
_has_flush_handler = False
_is_exit_interrupted = False


def close_all(store: object = None) -> None:
    """Closes the producers of a store, or of the process, in parallel."""
    open_producers = [producer for producer in producers if store is None or producer._store is store]
    for producer in open_producers:
        producer._end()
    for producer in open_producers:
        producer.close()


def flush_all() -> None:
    """Flushes every producer before the process exits."""
    open_producers = list(producers)
    for producer in open_producers:
        producer._end(close=False)
    for producer in open_producers:
        producer._wait_for_writer(producer.flush)


def _write_at_exit(write: Callable[[], object]) -> None:
    """Runs an exit handler. On Ctrl-C, gives up and logs how many records remain unwritten."""
    global _is_exit_interrupted
    if _is_exit_interrupted:  # `atexit.unregister` does not affect an exit that has begun
        return
    try:
        write()
    except KeyboardInterrupt:
        _is_exit_interrupted = True
        unwritten_count = sum(producer._pending_count for producer in producers)
        log.warning(
            "interrupted during exit: %s not written",
            counted(unwritten_count, "pushed record was", "pushed records were"),
        )


# Registered early so that it runs last, after exit handlers that may still push.
register_at_exit(lambda: _write_at_exit(close_all))


def flush_at_exit() -> None:
    """Registers an exit handler that flushes all producers.

    Registration happens once, when the first producer thread starts. The handler therefore runs before those
    registered earlier, which may stop a broker or remove the store's directory.
    """
    global _has_flush_handler
    if not _has_flush_handler:
        atexit.register(_write_at_exit, flush_all)
        _has_flush_handler = True


def _before_fork() -> None:
    """Waits for pyarrow's lazy import of pandas in a producer thread, whose lock would stay held in the child."""
    if any(producer._thread is not None for producer in producers):
        pa.array([0])


def _after_fork_in_child() -> None:
    global _has_flush_handler
    _has_flush_handler = False  # multiprocessing discards the handler in its children
    for producer in producers:
        producer._after_fork()


register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)
