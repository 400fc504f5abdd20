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
from jjq.errors import InvalidArgument, PipeNotFound, StoreError
from jjq.model import check_name
from jjq.pipe_settings import PipeInfo, PipeSettings


class Pipes(Protocol):
    """Each method is documented in `PipeMethods`, which checks the arguments."""

    def create(self, settings: PipeSettings, name: str | None, start: Any, exist_ok: bool) -> PipeInfo: ...
    def all(self) -> list[PipeInfo]: ...
    def set_paused(self, name: str, paused: bool, skip: bool) -> None: ...
    def alter(self, name: str, changes: dict[str, Any]) -> PipeInfo: ...
    def rebuild(self, name: str, changes: dict[str, Any], accept_loss: bool) -> None: ...
    def cancel_rebuild(self, name: str) -> None: ...
    def delete(self, name: str) -> None: ...
    def run(self, names: list[str] | None, follow: bool) -> None: ...


def not_found(name: str, known: Sequence[str]) -> PipeNotFound:
    hint = which(name, known)
    return PipeNotFound(f"there is no pipe {name!r}{hint and f'; {hint}'}")


def _as_text(settings: dict[str, Any]) -> dict[str, Any]:
    """Gives `history` and `schema` the form in which they are sent and stored."""
    if isinstance(history := settings.get("history"), timedelta):
        settings["history"] = format_duration(parse_duration(history, "history") or 0)
    if settings.get("schema") is not None:
        settings["schema"] = schema_to_text(to_schema(settings["schema"]))
    return settings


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
        (`<name>.dead`). With `stop`, the default for a keyed target, it stops the pipe. With `rescue`, a value that
        does not fit an inferred column goes to the column `_rescued`, and its row is kept.

        The format `debezium` mirrors a database table, and takes the key from the records. Events without schemas need
        all columns in `schema`. `placeholder` is the connector's `unavailable.value.placeholder`, and
        `allow_new_columns` continues past a column whose values in earlier rows are unknown. `decimals` (`base64` or
        `string`) says how events without schemas write those.

        `name` defaults to the target's. After a deleted pipe between the same topics, `earliest` is where that ended.

        Raises PipeExists unless `exist_ok` is set and the settings match, and TopicNotFound or InvalidArgument.
        """
        given = {"format": format, "key": key, "registry": registry, "schema": schema}
        topics = {"source": check_name(source, "topic"), "target": check_name(target, "topic")}
        checked = PipeSettings.of(_as_text(settings | given) | topics)
        name = None if name is None else check_name(name, "pipe")
        return self._pipes(write=True).create(checked, name, start, flag(exist_ok, "exist_ok"))

    def pipes(self) -> list[PipeInfo]:
        """All pipes with their progress, sorted by name."""
        return self._pipes().all()

    def pipe(self, name: str) -> PipeInfo:
        """A pipe's current progress. Raises PipeNotFound."""
        return self._named_pipes([check_name(name, "pipe")])[0]

    def alter_pipe(self, name: str, **settings: Any) -> PipeInfo:
        """Changes settings of `create_pipe` for the records that follow. The pipe keeps its position and state.

        None restores a default, and `schema` declares further columns. Another key, sequence or column type for an
        existing target raises InvalidArgument; use `rebuild_pipe` for those.
        """
        return self._pipes(write=True).alter(check_name(name, "pipe"), _as_text(settings))

    def rebuild_pipe(self, name: str, *, accept_loss: bool = False, wait: bool = True, **settings: Any) -> PipeInfo:
        """Decodes the whole source again with any new `settings`, and then replaces the target and the dead letters.

        The pipe and its table carry on until then. Without `wait`, or if the call is interrupted, whoever runs the pipes
        completes the rebuild. Unless `accept_loss` is set, it raises DataLoss if the source has lost records, and
        InvalidArgument if the new table would lose or undo anything in the present one. It raises TopicInUse if the table
        has consumers or other pipes, InvalidArgument if a record stops the rebuild, and StoreError if that is delayed.
        """
        pipes, wait = self._pipes(write=True), flag(wait, "wait")
        created = {each.name: each.created_at for each in pipes.all()}
        pipes.rebuild(check_name(name, "pipe"), _as_text(settings), flag(accept_loss, "accept_loss"))
        while (pipe := self.pipe(name)).rebuild and wait:
            if pipe.rebuild["state"] == "stopped":
                pipes.cancel_rebuild(name)
                raise InvalidArgument(f"pipe {name!r} was not rebuilt, and keeps its table: {pipe.rebuild['problem']}")
            if pipe.rebuild["state"] == "delayed":
                raise StoreError(
                    f"the rebuild of pipe {name!r} is delayed, and continues when pipes run: {pipe.rebuild['problem']}"
                )
            pipes.run([name], False)
        if wait and pipe.created_at == created.get(name):
            raise InvalidArgument(f"the rebuild of pipe {name!r} was cancelled")
        return pipe

    def cancel_rebuild(self, name: str) -> None:
        """Discards a pipe's unfinished rebuild, if it has one."""
        self._pipes(write=True).cancel_rebuild(check_name(name, "pipe"))

    def pause_pipe(self, name: str) -> None:
        """Pauses a pipe. It writes nothing after this returns, and keeps holding back its source's retention."""
        self._pipes(write=True).set_paused(check_name(name, "pipe"), True, False)

    def resume_pipe(self, name: str, *, skip: bool = False) -> None:
        """Resumes a paused or stopped pipe.

        With `skip`, the record that stopped it becomes a dead letter, or the records that its source lost are passed over.
        """
        self._pipes(write=True).set_paused(check_name(name, "pipe"), False, flag(skip, "skip"))

    def delete_pipe(self, name: str) -> None:
        """Deletes a pipe, but none of its topics. Retention may then remove the records that it has not read."""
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
