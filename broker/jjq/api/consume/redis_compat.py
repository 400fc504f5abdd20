"""Argument and result conventions of redis-py's pub/sub interface."""

import functools
from collections.abc import Callable, Iterable, Iterator, KeysView
from typing import Any, cast

from jjq.base.checks import check_list

type Name = str | bytes


def as_text(name: object) -> object:
    """Decodes bytes. Invalid UTF-8 stays invalid, so that the check of the name or pattern rejects it."""
    return name.decode(errors="surrogateescape") if isinstance(name, bytes) else name


def flatten(arguments: Iterable[object]) -> list[object]:
    """Returns the names in arguments that are each a name or a collection of names."""
    collections = (list, tuple, set, frozenset, KeysView, Iterator)
    names: list[object] = []
    for argument in arguments:
        if isinstance(argument, collections):
            names.extend(as_text(name) for name in argument)
        else:
            names.append(as_text(argument))
    return names


def text_list(arguments: Iterable[object]) -> list[str]:
    return check_list(flatten(arguments), str, "expected topic names or patterns")


def as_payload(data: Any) -> Any:
    """Converts a number to its decimal text."""
    if isinstance(data, bool) or not isinstance(data, (int, float)):
        return data
    if isinstance(data, int):
        return repr(int(data))
    return repr(float(data))


def flag_may_come_first[Method: Callable[..., Any]](get_message: Method) -> Method:
    """Lets `get_message` take `ignore_subscribe_messages` as its first argument, as in redis-py.

    A timeout is never a bool, so there is no ambiguity.
    """

    @functools.wraps(get_message)
    def call(self: object, *args: Any, **options: Any) -> Any:
        if args and isinstance(args[0], bool):
            return get_message(self, *args[1:], ignore_subscribe_messages=args[0], **options)
        return get_message(self, *args, **options)

    return cast(Method, call)


class SubscriberCounts(dict[str, int]):
    """Counts by name. It can also be indexed and compared like redis-py's list of `(name, count)` pairs."""

    def _pairs(self) -> list[tuple[bytes, int]]:
        return [(name.encode(), count) for name, count in self.items()]

    def __missing__(self, key: object) -> tuple[bytes, int]:
        if isinstance(key, int):
            return self._pairs()[key]
        raise KeyError(key)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, list):
            return other in (self._pairs(), list(self.items()))
        return dict(self) == other

    def __ne__(self, other: object) -> bool:
        return not self == other
