"""What subscribers, channels and subscriptions have in common."""

import threading
from abc import ABC, abstractmethod
from typing import ClassVar, Self

from jjq.access.store_state import StoreState
from jjq.base.awaiting import in_thread
from jjq.base.process_bound import ProcessBound
from jjq.errors import InvalidArgument, StoreClosed, StoreReadOnly


class AsyncClosing(ABC):
    @abstractmethod
    def close(self) -> None: ...

    async def aclose(self) -> None:
        """The awaitable form of `close`."""
        await in_thread(self.close)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


class HidesInternals:
    """Keeps the members that only jjq calls out of `dir` and tab completion."""

    _internal: ClassVar[frozenset[str]] = frozenset()

    def __dir__(self) -> list[str]:
        return [name for name in super().__dir__() if name not in self._internal]


class Handle(AsyncClosing, ProcessBound):
    _factory: str  # the Store method that returns such a handle

    def __init__(self, store: StoreState) -> None:
        self._store = store
        self._closed = False
        self._mutex = threading.RLock()

    @abstractmethod
    def close(self) -> None:
        """Closes the handle; waiting calls raise StoreClosed. Closing it again has no effect."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _check_open(self, write: bool = False) -> None:
        if self._closed:
            raise self._closed_error()
        self._store.check_open(write)

    def _closed_error(self) -> StoreClosed:
        return StoreClosed(f"the handle {self!r} was closed; get another from store.{self._factory}()")

    def _check_writable(self, operation: str) -> None:
        self._check_open()
        if self._store.read_only:
            raise StoreReadOnly(
                f"cannot {operation}: the store at {self._store.location} is read-only; a subscriber can still peek and poll"
            )


def embedded_only(operation: str) -> InvalidArgument:
    return InvalidArgument(f"{operation} is not available through a broker; open the store with jjq.open")
