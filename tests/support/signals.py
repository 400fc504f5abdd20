"""Interrupts the library with exceptions from a signal handler."""

import sys
from collections.abc import Callable, Collection
from types import FrameType
from typing import Any

from jjq.columns import records
from jjq.engine.consume import fetcher, windows
from tests.support.tracing import is_signal_point

FILES = {fetcher.__file__, windows.__file__, records.__file__}


class TooLong(Exception):
    pass


class Interrupting:
    """A profiler that raises once, at the nth function entry or call return in a fetcher, where a signal handler could
    run.
    """

    def __init__(self, left: int, files: Collection[str] = FILES) -> None:
        self._left, self._files = left, files

    def __call__(self, frame: FrameType, event: str, function: Any) -> None:
        if frame.f_code.co_filename in self._files and is_signal_point(frame, event, function):
            self._left -= 1
            if not self._left:
                sys.setprofile(None)
                raise TooLong

    def is_met(self, act: Callable[[], object]) -> bool:
        """Run the action and return whether the exception was raised. It must not be swallowed."""
        sys.setprofile(self)
        try:
            act()
        except TooLong:
            return True
        finally:
            sys.setprofile(None)
        assert self._left > 0
        return False
