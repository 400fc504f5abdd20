"""Keeps gRPC's blocking calls from stopping all other greenlets in a program that gevent has patched."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from typing import Any, TypeVar

Result = TypeVar("Result")

_MAX_THREADS = 10_000  # they start on demand; no call may queue behind those that wait for records


def blocking(call: Callable[..., Result], *arguments: Any) -> Result:
    """Makes the call, in a native thread if threads are greenlets. It must not use any lock or event of Python."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        return call(*arguments)
    hub = importlib.import_module("gevent").get_hub()
    if not hasattr(hub, "jjq_threads"):
        hub.jjq_threads = importlib.import_module("gevent.threadpool").ThreadPool(_MAX_THREADS)

    def attempt() -> tuple[Any, Exception | None]:
        try:
            return call(*arguments), None
        except Exception as error:  # noqa: BLE001 - gevent would also print it
            return None, error

    result: Result
    result, failure = hub.jjq_threads.apply(attempt)
    if failure is not None:
        raise failure
    return result
