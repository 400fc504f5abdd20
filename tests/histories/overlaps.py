"""Runs one client at a chosen step inside another's call, so that a race happens every time."""

import contextlib
import sys
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from types import FrameType
from typing import Any

from jjq.engine import backend, topic_log
from tests.histories.clients import Site
from tests.histories.readers import Reader
from tests.histories.rules import check
from tests.histories.running import connected, history_of, serving
from tests.histories.writer import Writer

_ENGINE_FILES = {backend.__file__, topic_log.__file__}
_LOCK_WAIT_S = 5  # after this long, the interrupted call goes on, in case it holds a lock that the racer needs


class Interruption:
    """Runs `racer` before a step of the block. A step is a call into the engine, given by its name or number."""

    def __init__(self, step: str | int, racer: Callable[[], None]) -> None:
        self._step = step
        self._racer = racer
        self._job: Any = None
        self.steps: list[str] = []

    @property
    def has_run(self) -> bool:
        return self._job is not None

    def __enter__(self) -> Interruption:
        self._thread = ThreadPoolExecutor(1)
        sys.setprofile(self._on_event)
        return self

    def __exit__(self, *error: object) -> None:
        sys.setprofile(None)
        self._thread.shutdown()
        if self.has_run:
            self._job.result()

    def _on_event(self, frame: FrameType, event: str, _: Any) -> None:
        if event != "call" or frame.f_code.co_filename not in _ENGINE_FILES or not _is_step(frame):
            return
        self.steps.append(frame.f_code.co_name)
        if self._step in (frame.f_code.co_name, len(self.steps)):
            sys.setprofile(None)
            self._job = self._thread.submit(self._racer)
            wait([self._job], _LOCK_WAIT_S)


def _is_step(frame: FrameType) -> bool:
    """Whether a call comes from outside the engine. The engine takes its locks inside the catalog's `retry`."""
    if frame.f_code.co_name.startswith(("_", "<")) or "/engine/" in frame.f_back.f_code.co_filename:
        return False
    return not any(caller.f_code.co_name == "retry" for caller, _ in traceback.walk_stack(frame))


def before_next(monkeypatch, owner, name, action):
    """Runs `action` before the next call of a method."""
    real = getattr(owner, name)

    def late(*arguments, **options):
        monkeypatch.setattr(owner, name, real)
        action()
        return real(*arguments, **options)

    monkeypatch.setattr(owner, name, late)


@contextlib.contextmanager
def two_writers(site: Site, *readers: Reader) -> Iterator[tuple[Writer, Writer]]:
    """Yields the owner and another writer of a topic with some rows, and afterwards checks their history."""
    owner = Writer(0, 0)
    owner.days = [0]
    other = Writer(1, 0)
    other.days = [2]
    clients = [owner, other, *readers]
    with serving(site, readers), connected(site, clients):
        owner.create_topic()
        owner.run_now("push_atomically")
        other.run_now("push_atomically")
        owner.read_table()
        yield owner, other
        owner.read_table()
    check(history_of(site, clients))
