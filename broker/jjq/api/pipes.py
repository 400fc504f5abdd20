"""The methods of `Store` for pipes, and the interface behind them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, Protocol

from jjq.base.checks import flag, list_of
from jjq.base.clock import format_duration, parse_duration
from jjq.base.suggestions import which
from jjq.columns.definitions import to_schema
from jjq.columns.evolution import schema_to_text
from jjq.errors import PipeNotFound
from jjq.model import check_name
from jjq.pipe_settings import PipeInfo, PipeSettings


class Pipes(Protocol):
    """Each method is documented in `PipeMethods`, which checks the arguments."""

    def create(self, settings: PipeSettings, name: str | None, start: Any, exist_ok: bool) -> PipeInfo: ...
    def all(self) -> list[PipeInfo]: ...
    def set_paused(self, name: str, paused: bool, skip: bool) -> None: ...
    def delete(self, name: str) -> None: ...
    def run(self, names: list[str] | None, follow: bool) -> None: ...


def not_found(name: str, known: Sequence[str]) -> PipeNotFound:
    hint = which(name, known)
    return PipeNotFound(f"there is no pipe {name!r}{hint and f'; {hint}'}")


class PipeMethods(ABC):
    @abstractmethod
    def _pipes(self, write: bool = False) -> Pipes: ...

    def create_pipe(
        self,
        source: str,
        target: str,
        *,
        format: str = "json",  # noqa: A002 - the field's term
        key: str | Sequence[str] | None = None,
        registry: str | None = None,
        schema: Any = None,
        name: str | None = None,
        start: Any = "earliest",
        exist_ok: bool = False,
        **settings: Any,
    ) -> PipeInfo:
        """Creates a pipe, which decodes the values of `source` into rows of `target`, exactly once.

        Brokers run pipes; without one, call `run_pipes`. `format` is `json`, or `avro` with the URL of a `registry`.
        A missing target is created with the first rows. It gets `key`, `sequence_by`, `history` and `partitions` (by
        default the source's), the columns of `schema`, and inferred ones up to `max_columns` (500).

        `epoch_unit` (`s`, `ms`, `us` or `ns`) lets timestamp columns take numbers, and `timezone` is that of times
        without a zone. With `on_error="dead_letter"`, a record that does not fit goes to the topic `dead_letter`
        (`<name>.dead`). With `stop`, the default for a keyed target, it stops the pipe. `name` defaults to the target's.

        Raises PipeExists unless `exist_ok` is set and the settings match, and TopicNotFound or InvalidArgument.
        """
        if isinstance(history := settings.get("history"), timedelta):
            settings["history"] = format_duration(parse_duration(history, "history") or 0)
        declared = None if schema is None else schema_to_text(to_schema(schema))
        given = {"format": format, "key": key, "registry": registry, "schema": declared}
        topics = {"source": check_name(source, "topic"), "target": check_name(target, "topic")}
        checked = PipeSettings.of(settings | given | topics)
        name = None if name is None else check_name(name, "pipe")
        return self._pipes(write=True).create(checked, name, start, flag(exist_ok, "exist_ok"))

    def pipes(self) -> list[PipeInfo]:
        """All pipes with their progress, sorted by name."""
        return self._pipes().all()

    def pipe(self, name: str) -> PipeInfo:
        """A pipe's current progress. Raises PipeNotFound."""
        return self._named_pipes([check_name(name, "pipe")])[0]

    def pause_pipe(self, name: str) -> None:
        """Pauses a pipe. It writes nothing after this returns, and keeps holding back its source's retention."""
        self._pipes(write=True).set_paused(check_name(name, "pipe"), True, False)

    def resume_pipe(self, name: str, *, skip: bool = False) -> None:
        """Resumes a paused or stopped pipe.

        With `skip`, the record that stopped it becomes a dead letter, or the records that its source lost are passed over.
        """
        self._pipes(write=True).set_paused(check_name(name, "pipe"), False, flag(skip, "skip"))

    def delete_pipe(self, name: str) -> None:
        """Deletes a pipe, but none of its topics."""
        self._pipes(write=True).delete(check_name(name, "pipe"))

    def run_pipes(self, names: Sequence[str] | None = None, *, follow: bool = False) -> list[PipeInfo]:
        """Runs all pipes, or the named ones, until each has decoded the records that its source has now, or cannot.

        Returns their progress; check each `state`. With `follow`, it runs until the store is closed. It is safe beside
        brokers and other callers. Through a broker, it waits while the broker does the work.
        """
        chosen = None if names is None else list_of(names, str, "names must be a list of pipe names")
        self._named_pipes(chosen)
        self._pipes(write=True).run(chosen, flag(follow, "follow"))
        return [] if follow else [each for each in self.pipes() if chosen is None or each.name in chosen]

    def _named_pipes(self, names: list[str] | None) -> list[PipeInfo]:
        known = {each.name: each for each in self.pipes()} if names else {}
        for name in names or ():
            if name not in known:
                raise not_found(name, list(known))
        return [known[name] for name in names or ()]
