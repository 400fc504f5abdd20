"""The views of a store that a broker serves."""

from typing import Any

from jjq.api.views import ViewMode
from jjq.client.session import ClientSession


class RemoteViews:
    """Implements `Views`."""

    def __init__(self, session: ClientSession) -> None:
        self._connection = session.connection

    def names(self) -> list[str]:
        return list(self._connection.ask("views"))

    def get(self, name: str) -> dict[str, Any] | None:
        definition: dict[str, Any] | None = self._connection.ask("view", name=name)
        return definition

    def put(self, name: str, definition: dict[str, Any], mode: ViewMode) -> bool:
        return self._change("put_view", name=name, definition=definition, mode=mode)

    def rename(self, name: str, new_name: str) -> bool:
        return self._change("rename_view", name=name, new_name=new_name)

    def delete(self, name: str) -> bool:
        return self._change("delete_view", name=name)

    def _change(self, action: str, **arguments: Any) -> bool:
        return bool(self._connection.act(action, once=True, **arguments))
