"""The interface through which `Store` manages pipes."""

from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any, Protocol

from jjq.base.clock import format_duration, parse_duration
from jjq.base.suggestions import suggest_name
from jjq.columns.definitions import to_schema
from jjq.columns.evolution import schema_to_text
from jjq.decoding.protobuf_settings import with_proto_content
from jjq.errors import PipeNotFound
from jjq.pipe_settings import PipeInfo, PipeSettings


class Pipes(Protocol):
    """Each method is documented in `Store`, which checks the arguments."""

    def create(self, settings: PipeSettings, name: str | None, start: Any, exist_ok: bool) -> PipeInfo: ...
    def all(self) -> list[PipeInfo]: ...
    def set_paused(self, name: str, paused: bool, skip: bool) -> None: ...
    def alter(self, name: str, changes: dict[str, Any]) -> PipeInfo: ...
    def rebuild(self, name: str, changes: dict[str, Any], accept_loss: bool) -> None: ...
    def cancel_rebuild(self, name: str) -> None: ...
    def delete(self, name: str) -> None: ...
    def run(self, names: list[str] | None, follow: bool) -> None: ...


def pipe_not_found_error(name: str, known_names: Sequence[str]) -> PipeNotFound:
    hint = suggest_name(name, known_names)
    message = f"there is no pipe {name!r}"
    if hint:
        message += f"; {hint}"
    return PipeNotFound(message)


def settings_as_text(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Gives `history`, `schema` and `proto` the form in which they are sent and stored."""
    settings = dict(arguments)
    history = settings.get("history")
    if isinstance(history, timedelta):
        settings["history"] = format_duration(parse_duration(history, "history") or 0)
    if settings.get("schema") is not None:
        settings["schema"] = schema_to_text(to_schema(settings["schema"]))
    return with_proto_content(settings)
