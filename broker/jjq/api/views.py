"""The views that Spark's catalog stores. They share their names with topics, and only Spark can run them."""

from typing import Any, Literal, Protocol

from jjq.errors import InvalidArgument

type ViewMode = Literal["create", "replace", "create_or_replace"]


class Views(Protocol):
    """A definition is a JSON object that the store does not interpret. Each change is durable on return."""

    def names(self) -> list[str]: ...
    def get(self, name: str) -> dict[str, Any] | None: ...
    def put(self, name: str, definition: dict[str, Any], mode: ViewMode) -> bool:
        """Stores a view. Returns False if a topic has the name, or if the mode forbids creating or replacing it."""

    def rename(self, name: str, new_name: str) -> bool:
        """Renames a view. Returns False if the new name is taken. Raises TopicNotFound if there is no such view."""

    def delete(self, name: str) -> bool: ...


def find_view(views: Views, name: str) -> str | None:
    """The view with this name, or else the only one whose name differs in case."""
    matches = [other for other in views.names() if other.lower() == name.lower()]
    if name in matches:
        return name
    if len(matches) > 1:
        raise InvalidArgument(f"{name!r} could be any of the views {', '.join(matches)}; write its exact name")
    return matches[0] if matches else None
