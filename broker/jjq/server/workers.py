"""The threads in which a protocol server calls the store. Each kind of call has its own, so none can starve another."""

import asyncio
import enum
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any

LARGE_WRITE_BYTES = 128 << 10  # a shared store may upload such a batch, once it is encoded


def new_loop() -> asyncio.AbstractEventLoop:
    try:
        import uvloop  # noqa: PLC0415
    except ImportError:  # not in the core install, nor on every platform
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


class WorkKind(enum.Enum):
    """Selects a call's thread pool. Reads and large writes can wait for object storage for a minute."""

    READ = enum.auto()
    WRITE = enum.auto()
    LARGE_WRITE = enum.auto()
    OTHER = enum.auto()


# Set at the start of each request. The tasks that it creates inherit the value.
work_kind: ContextVar[WorkKind] = ContextVar("work", default=WorkKind.OTHER)


class Workers(ThreadPoolExecutor):
    """An event loop's default executor, with up to `count` threads for each value of `work_kind`."""

    def __init__(self, count: int, name: str) -> None:
        super().__init__(count, name)
        self._pools = {kind: ThreadPoolExecutor(count, name) for kind in WorkKind}

    def submit[Result](self, call: Callable[..., Result], /, *arguments: Any, **keywords: Any) -> Future[Result]:
        return self._pools[work_kind.get()].submit(call, *arguments, **keywords)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        for pool in self._pools.values():
            pool.shutdown(wait, cancel_futures=cancel_futures)
