"""Rules for type annotations that schemas, pushes and `Record.to` share."""

import typing
from pathlib import PurePath
from typing import Any

_URL_CLASSES = {"Url", "MultiHostUrl", "_BaseUrl", "_BaseMultiHostUrl"}  # the first two before pydantic 2.10


def aliased_type(kind: Any) -> Any:
    """The type behind a NewType or a `type` statement, or None for any other annotation."""
    if isinstance(kind, typing.NewType):
        return kind.__supertype__
    alias = getattr(kind, "__origin__", kind)
    if type(alias).__name__ != "TypeAliasType" or hasattr(kind, "__metadata__"):  # typing_extensions has its own class
        return None
    value = alias.__value__
    # For a generic alias, substitute the given type arguments for its type parameters.
    arguments = dict(zip(alias.__type_params__, typing.get_args(kind), strict=False))
    if arguments and (parameters := getattr(value, "__parameters__", ())):
        return value[tuple(arguments.get(parameter, Any) for parameter in parameters)]
    return arguments.get(value, Any) if isinstance(value, typing.TypeVar) else value  # noqa: TID251


def is_path_or_url(kind: type) -> bool:
    """Whether a class is a path or one of pydantic's URLs. Their instances are stored as text."""
    if kind.__module__ == "builtins":
        return False
    return issubclass(kind, PurePath) or any(
        base.__name__ in _URL_CLASSES and base.__module__.startswith("pydantic") for base in kind.__mro__
    )
