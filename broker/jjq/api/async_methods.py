"""Awaitable forms of the methods of stores, topics and handles. Each runs the blocking form in a thread."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Self

from jjq.base.awaiting import in_thread
from jjq.model import Position, Positions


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


class AsyncTopicMethods:
    push: Callable[..., Position]
    push_many: Callable[..., Positions]

    async def apush(self, value: Any, **options: Any) -> Position:
        """The awaitable form of `push`. Cancelling it does not undo the push."""
        return await in_thread(lambda: self.push(value, **options))

    async def apush_many(self, values: Sequence[Any], **options: Any) -> Positions:
        """The awaitable form of `push_many`. Cancelling it does not undo the push."""
        return await in_thread(lambda: self.push_many(values, **options))
