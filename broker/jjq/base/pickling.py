"""Keeps pickles of earlier versions loadable."""

from dataclasses import fields
from typing import Any


def loads_older_pickles[Class: type[Any]](cls: Class) -> Class:
    """Decorates a frozen dataclass with slots, so that fields added at its end get their defaults when unpickled."""
    defaults = {field.name: field.default for field in fields(cls)}

    def set_state(self: object, state: list[Any]) -> None:
        for name, value in (defaults | dict(zip(defaults, state, strict=False))).items():
            object.__setattr__(self, name, value)

    cls.__setstate__ = set_state
    return cls
