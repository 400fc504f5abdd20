"""The pipes of a store that a broker serves."""

import time
from dataclasses import asdict
from typing import Any

from jjq import wire
from jjq.base.backoff import Backoff
from jjq.client.connection import Connection
from jjq.errors import InvalidArgument
from jjq.pipe_settings import PipeInfo, PipeSettings


class RemotePipes:
    """Implements `Pipes`."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def create(self, settings: PipeSettings, name: str | None, start: Any, exist_ok: bool) -> PipeInfo:
        explicit_settings = {key: value for key, value in asdict(settings).items() if value is not None}
        return PipeInfo.from_dict(
            self._connection.act(
                "create_pipe",
                once=not exist_ok,
                settings=explicit_settings,
                name=name,
                start=wire.pack_start(start),
                exist_ok=exist_ok,
            )
        )

    def all(self) -> list[PipeInfo]:
        return [PipeInfo.from_dict(fields) for fields in self._connection.ask("pipes")]

    def set_paused(self, name: str, paused: bool, skip: bool) -> None:
        self._connection.act("pause_pipe", once=skip, name=name, paused=paused, skip=skip)

    def alter(self, name: str, changes: dict[str, Any]) -> PipeInfo:
        return PipeInfo.from_dict(self._connection.act("alter_pipe", name=name, settings=changes))

    def rebuild(self, name: str, changes: dict[str, Any], accept_loss: bool) -> None:
        self._connection.act("rebuild_pipe", once=True, name=name, settings=changes, accept_loss=accept_loss)

    def cancel_rebuild(self, name: str) -> None:
        self._connection.act("cancel_rebuild", name=name)

    def delete(self, name: str) -> None:
        self._connection.act("delete_pipe", once=True, name=name)

    def run(self, names: list[str] | None, follow: bool) -> None:
        """Waits until the broker's running pipes have reached the current ends of their sources and finished
        rebuilding.
        """
        if follow:
            raise InvalidArgument("a broker runs its pipes continuously, so there is nothing to follow")
        sources_by_pipe = {pipe.name: pipe.source for pipe in self.all() if names is None or pipe.name in names}
        offsets = self._connection.ask("all_offsets", names=sorted(set(sources_by_pipe.values())))
        end_offsets = {name: {bounds[0]: bounds[2] for bounds in partitions} for _, name, partitions in offsets}

        def is_busy(pipe: PipeInfo) -> bool:
            is_behind = any(pipe.positions.get(p, end) < end for p, end in end_offsets.get(pipe.source, {}).items())
            return (pipe.state == "running" and is_behind) or (pipe.rebuild or {}).get("state") == "running"

        backoff = Backoff(0.01, 0.5)
        while any(pipe.name in sources_by_pipe and is_busy(pipe) for pipe in self.all()):
            time.sleep(backoff.next())
