"""Long polls wait without a thread, and consume nothing after their client disconnects."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import jjq
from jjq.server.http.long_poll import poll_listener


class Asked:
    """The request interface that a long poll needs: running calls and reporting a disconnect."""

    def __init__(self, store: jjq.Store) -> None:
        self.store = store
        self.left = asyncio.Event()

    async def run[Result](self, call: Callable[..., Result], *arguments: Any) -> Result:
        return await asyncio.to_thread(call, *arguments)

    async def wait_until_gone(self) -> None:
        await self.left.wait()


@pytest.fixture
def store(tmp_path: Path) -> Iterator[jjq.Store]:
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened


def test_disconnected_client_consumes_nothing_more(store: jjq.Store) -> None:
    store.create_topic("t")
    subscriber = store.create_subscriber("t", "s")

    async def ask() -> jjq.Record | None:
        asked, loop = Asked(store), asyncio.get_running_loop()

        def leave() -> None:
            store.topic("t").push(b"x")  # no watched file signals this push
            asked.left.set()

        listener = store.engine.listen(list)

        async def leave_and_sleep(armed, _, sleep=listener.sleep_async):
            loop.call_soon(leave)
            await sleep(armed, 60.0)

        listener.sleep_async = leave_and_sleep
        return await poll_listener(asked, listener, subscriber.pop, 60.0)  # type: ignore[arg-type]

    assert asyncio.run(ask()) is None
    with contextlib.closing(subscriber):
        record = subscriber.pop()
    assert record is not None
    assert record.value == b"x"
