"""The fields that a pydantic class leaves out of its output. jjq does not store them, because they may be secrets."""

import functools
from collections.abc import Mapping
from typing import Any

from jjq.classes.constructors import pydantic_fields


class ExcludedField(ValueError):
    """An object excludes a field for which the topic has a column."""


@functools.lru_cache(1024)
def excluding_fields(kind: type) -> Mapping[str, Any]:
    """Returns pydantic's descriptions of the fields that have `exclude` or `exclude_if`, by name."""
    fields = pydantic_fields(kind) if hasattr(kind, "__pydantic_validator__") else {}
    return {name: info for name, info in fields.items() if info.exclude or getattr(info, "exclude_if", None)}


def always_excluded_names(kind: type) -> list[str]:
    """Returns the fields with `exclude=True`, which get no column."""
    return [name for name, info in excluding_fields(kind).items() if info.exclude]


def excluded_names(instance: Any) -> list[str]:
    """Returns the fields whose values in this object must not be stored.

    `exclude_if` usually only shortens the output, so an empty or default value is stored despite it.
    """
    kind: type = type(instance)
    names = []
    for name, info in excluding_fields(kind).items():
        if info.exclude or (info.exclude_if(value := getattr(instance, name)) and value and value != info.default):
            names.append(name)
    return names
