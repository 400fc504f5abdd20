"""Overlaps slow requests. Each gets a short-lived thread, so there is no pool to shut down or to reset after a fork."""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial


class BackgroundCall[Result]:
    """A call that starts at once in another thread."""

    def __init__(self, call: Callable[[], Result]) -> None:
        self.error: BaseException | None = None
        self._done = threading.Event()
        try:
            # Not a daemon, because pyarrow shuts its clients down at exit.
            threading.Thread(target=self._run, args=(call,), name="jjq-fetch", daemon=False).start()
        except RuntimeError:  # no thread can start during interpreter shutdown
            self._run(call)

    def _run(self, call: Callable[[], Result]) -> None:
        try:
            self._result = call()
        except BaseException as error:  # noqa: BLE001 - raised by `result`
            self.error = error
        self._done.set()

    def wait(self) -> None:
        self._done.wait()

    def result(self) -> Result:
        self.wait()
        if self.error is not None:
            raise self.error
        return self._result


def map_concurrently[Item, Result](
    call: Callable[[Item], Result], items: Iterable[Item], max_concurrent: int = 8
) -> Iterator[Result]:
    """Yields `call(item)` for each item in order, with up to `max_concurrent` calls running in threads."""
    running_tasks: deque[BackgroundCall[Result]] = deque()
    for item in items:
        running_tasks.append(BackgroundCall(partial(call, item)))
        if len(running_tasks) >= max_concurrent:
            yield running_tasks.popleft().result()
    while running_tasks:
        yield running_tasks.popleft().result()
