"""A cached property that a forked child can use."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from typing import Any, TypeVar

from jjq.base.forks import register_at_fork

Value = TypeVar("Value")


def cached_property(compute: Callable[[Any], Value]) -> functools.cached_property[Value]:
    """Like `functools.cached_property`, but gives a forked child a new lock.

    Python 3.11 computes the value under one lock for all instances, which another thread may hold during a fork.
    """
    descriptor = functools.cached_property(compute)
    if hasattr(descriptor, "lock"):
        register_at_fork(after_in_child=lambda: setattr(descriptor, "lock", threading.RLock()))
    return descriptor
