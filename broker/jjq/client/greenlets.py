"""Keeps gRPC's blocking calls from stopping all other greenlets in a program that gevent has patched."""

import importlib
from collections.abc import Callable
from typing import Any

from jjq.base.greenlets import has_greenlets

_MAX_THREADS = 10_000  # they start on demand; no call may queue behind those that wait for records


def call_blocking[Result](
    call: Callable[..., Result], *arguments: Any, cleanup: Callable[[], object] = lambda: None
) -> Result:
    """Returns `call(*arguments)`. Under gevent, the call runs in a native thread so that other greenlets continue.

    After any exception, `cleanup` runs once the call has ended; an interrupted greenlet does not wait for the cleanup.
    Neither `call` nor `cleanup` may use a Python lock or event.
    """
    if not has_greenlets():
        try:
            return call(*arguments)
        except BaseException:
            cleanup()
            raise
    hub = importlib.import_module("gevent").get_hub()
    if not hasattr(hub, "jjq_threads"):
        hub.jjq_threads = importlib.import_module("gevent.threadpool").ThreadPool(_MAX_THREADS)

    def attempt() -> tuple[Any, Exception | None]:
        try:
            return call(*arguments), None
        except Exception as error:  # noqa: BLE001 - gevent would also print it
            cleanup()
            return None, error

    result: Result
    pending_call = hub.jjq_threads.spawn(attempt)
    try:
        result, failure = pending_call.get()
    except BaseException:  # a timeout, or the greenlet was killed
        pending_call.rawlink(lambda _: hub.jjq_threads.spawn(cleanup))
        raise
    if failure is not None:
        raise failure
    return result
