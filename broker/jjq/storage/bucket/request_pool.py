"""The process's pool for overlapping requests to object storage.

The pool is a bounded number of slots, and each call runs in a short-lived thread that holds one. A caller that finds
no free slot does the work itself. Nested use therefore cannot deadlock, and a hung bucket cannot block other callers.
"""

import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable
from functools import partial

from jjq.base.background import BackgroundCall
from jjq.base.forks import register_at_fork

WIDTH = 32  # calls in flight for one caller
SLOTS = 64  # calls in flight for the whole process
BYTES_IN_FLIGHT = 128 << 20  # for one caller
_STREAM_BYTES = 32 << 20  # the most that a streamed upload or download keeps in memory

_slots = threading.Semaphore(SLOTS)


def _reset() -> None:
    global _slots  # a forked child has none of the threads that hold slots
    _slots = threading.Semaphore(SLOTS)


register_at_fork(after_in_child=_reset)


def map_in_order[Item, Result](
    call: Callable[[Item], Result], items: Iterable[Item], size: Callable[[Item], int] | None = None
) -> Generator[Result]:
    """Yields `call(item)` for each item in order, while the calls run concurrently. `items` is consumed lazily, in the
    caller's thread.

    `size` gives the bytes that a call transfers, so that fewer large transfers overlap. No call starts once a failure
    has been noticed, and none is still running when the generator has raised or been closed.
    """
    tasks: deque[tuple[BackgroundCall[Result], int]] = deque()

    def take_oldest() -> Result:
        tasks[0][0].wait()
        return tasks.popleft()[0].result()

    def is_blocked(weight: int) -> bool:
        is_full = len(tasks) >= WIDTH or weight + sum(task_bytes for _, task_bytes in tasks) > BYTES_IN_FLIGHT
        return is_full or any(task.error is not None for task, _ in tasks)

    try:
        for item in items:
            weight = 0 if size is None else min(size(item), _STREAM_BYTES)
            slots = _slots
            # Collect finished results until a slot is free. If none is free even then, make the call in this thread.
            while not (has_slot := not is_blocked(weight) and slots.acquire(blocking=False)) and tasks:
                yield take_oldest()
            if has_slot:
                tasks.append((BackgroundCall(partial(_call_and_release, slots, call, item)), weight))
            else:
                yield call(item)
        while tasks:
            yield take_oldest()
    finally:
        for task, _ in tasks:
            task.wait()


def _call_and_release[Item, Result](slots: threading.Semaphore, call: Callable[[Item], Result], item: Item) -> Result:
    try:
        return call(item)
    finally:
        slots.release()
