"""Detects a program whose threads gevent has replaced with greenlets."""

import sys


def has_greenlets() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def in_greenlet_pool() -> bool:
    """Whether this is a native thread beside the main one. No greenlet of the main thread can wake it reliably."""
    return has_greenlets() and not sys.modules["gevent"].get_hub().main_hub
