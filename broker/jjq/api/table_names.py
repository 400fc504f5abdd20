"""How SQL names a topic, in Spark's catalog and in DuckDB. A namespace is a prefix: `sales.orders` is in `sales`."""

from collections.abc import Callable, Iterable, Sequence

from jjq.errors import Forbidden, InvalidArgument

CHANGES = "changes"
# Another name for the root. spark.catalog needs a current namespace, and takes "default" for its own.
DEFAULT = "topics"


def is_changes(namespace: Sequence[str]) -> bool:
    return bool(namespace) and namespace[0].lower() == CHANGES


def prefix_of(namespace: Sequence[str]) -> str:
    """The start of the names of a namespace's topics."""
    if namespace and namespace[0].lower() in (CHANGES, DEFAULT):
        namespace = namespace[1:]  # a built-in namespace is no part of a topic's name
    return "".join(f"{level}." for level in namespace)


def in_other_case(offsets: Callable[..., Iterable[str]], name: str) -> str | None:
    """Returns the topic name that matches `name` ignoring case, as in SQL, or None. `offsets` is `Store.offsets`."""
    try:
        matches = list(offsets(matching=lambda other: other.lower() == name.lower()))
    except Forbidden:  # a token may allow writes but not reads
        return None
    if len(matches) > 1:
        raise InvalidArgument(f"table {name!r} could be any of the topics {', '.join(matches)}; write its exact name")
    return matches[0] if matches else None
