"""Creates, lists, pauses and deletes pipes."""

from __future__ import annotations

import itertools
import uuid
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import asdict, replace
from typing import Any

from jjq.api.pipes import not_found
from jjq.catalog.pipes import Overtaken, PipeCatalog, PipeRow, Progress
from jjq.columns.evolution import schema_from_text
from jjq.engine import topics
from jjq.engine.pipes.source import source_offsets, start_positions
from jjq.engine.topic_log import find_topic
from jjq.errors import Hint, InvalidArgument, PipeExists, SchemaMismatch
from jjq.model import TopicOffsets, check_name
from jjq.pipe_settings import PipeInfo, PipeSettings
from jjq.storage.context import Context


class EnginePipes:
    """Implements `Pipes`. Decoding loads on first use."""

    def __init__(self, context: Context) -> None:
        self._context, self._catalog = context, PipeCatalog(context.catalog.driver)

    def create(
        self,
        settings: PipeSettings,
        name: str | None,
        start: Any,
        exist_ok: bool,
        check_dead_letter: Callable[[str, bool], None] = lambda *_: None,
    ) -> PipeInfo:
        """`check_dead_letter` gets that topic's name, and whether it is a new one that is named after the target."""
        from jjq.engine.pipes.target import check_settings

        context, known = self._context, self._catalog.all()
        name = name or default_name(known, settings)
        if same := next((each for each in known if each.name == name), None):
            return self._existing(same, settings, exist_ok)
        source = find_topic(context, settings.source)
        if source.schema is not None or source.config.ephemeral:
            raise SchemaMismatch(
                f"topic {source.name!r} {'is ephemeral' if source.schema is None else 'already has columns'}; a pipe "
                "decodes a durable topic without a schema"
            )
        dead = settings.dead_letter or check_name(f"{name}.dead", "topic")
        check_dead_letter(dead, dead == f"{default_name(known, settings)}.dead" and not context.catalog.topic(dead))
        settings = replace(settings, dead_letter=dead)
        _check_no_loop(known, settings)
        target = check_settings(context, settings)
        earliest, places = self._catalog.earliest(source.id), start_positions(source, start)
        if target is not None:
            settings = replace(settings, key=tuple(target.config.get("key") or ()))
            added = None if settings.schema is None else schema_from_text(settings.schema)
            if added is not None or target.config.get("timestamps") != "producer":
                topics.alter(context, topics.state_of(context, target), None, added, {"timestamps": "producer"})
        ids = {"id": uuid.uuid4().hex, "source_id": source.id, "target_id": target and target.id}
        while True:  # retention does not wait for the pipe yet, so it may pass the start
            starts = {p: Progress(*place) for p, place in places.items()}
            with suppress(Overtaken):
                if self._catalog.add(ids | {"name": name, "created_at": context.now_us()}, settings, starts, earliest):
                    return self._describe([self._find(name)])[0]
                return self._existing(self._find(name), settings, exist_ok)
            earliest, places = self._catalog.earliest(source.id), start_positions(source, start)

    def _existing(self, pipe: PipeRow, wanted: PipeSettings, exist_ok: bool) -> PipeInfo:
        if not exist_ok:
            hint = Hint("pass exist_ok=True to use it", "add --exist-ok to use it", 'set "exist_ok": true to use it')
            raise PipeExists(f"pipe {pipe.name!r} already exists", hint=hint)
        stored = asdict(pipe.settings)
        if other := [name for name, value in asdict(wanted).items() if value not in (None, (), stored[name])]:
            raise PipeExists(f"pipe {pipe.name!r} already exists with another {other[0]}; delete it, or choose a name")
        return self._describe([pipe])[0]

    def all(self) -> list[PipeInfo]:
        return self._describe(self._catalog.all())

    def set_paused(self, name: str, paused: bool, skip: bool) -> None:
        self._catalog.set_paused(self._find(name), paused, skip)

    def delete(self, name: str) -> None:
        self._catalog.drop(self._find(name))

    def run(self, names: list[str] | None, follow: bool) -> None:
        from jjq.engine.pipes.runner import Runner

        runner = Runner(self._context, lambda pipe, _: names is None or pipe.name in names, patient=not follow)
        runner.follow() if follow else runner.catch_up()

    def running(self) -> AbstractContextManager[None]:
        """Runs this broker's share of the pipes in the background, until the block ends."""
        from jjq.engine.pipes.runner import running

        return nullcontext() if self._context.read_only else running(self._context)

    def _find(self, name: str) -> PipeRow:
        known = {each.name: each for each in self._catalog.all()}
        if name not in known:
            raise not_found(name, list(known))
        return known[name]

    def _describe(self, pipes: list[PipeRow]) -> list[PipeInfo]:
        if not pipes:
            return []
        progress = self._catalog.progress()
        sources = source_offsets(self._context, {each.settings.source for each in pipes})
        return [_info(each, progress.get(each.id, {}), sources.get(each.source_id)) for each in pipes]


def default_name(known: list[PipeRow], settings: PipeSettings) -> str:
    """The target's name, with `-2`, `-3` and so on while a pipe between other topics has it."""
    route = settings.source, settings.target
    taken = {each.name for each in known if (each.settings.source, each.settings.target) != route}
    first = settings.target.lstrip("._-") or "pipe"
    names = itertools.chain([first], (f"{first}-{number}" for number in itertools.count(2)))
    return check_name(next(each for each in names if each not in taken), "pipe")


def _check_no_loop(known: list[PipeRow], settings: PipeSettings) -> None:
    routes = [each.settings for each in known]
    reached = {settings.dead_letter}
    while more := {each.dead_letter for each in routes if each.source in reached} - reached:
        reached |= more
    if settings.source in reached:
        raise InvalidArgument(
            f"dead letters in {settings.dead_letter!r} would return to {settings.source!r}; choose another topic for them"
        )


def _info(pipe: PipeRow, progress: dict[int, Progress], source: TopicOffsets | None) -> PipeInfo:
    settings = pipe.settings
    delay = next((each.delay for each in progress.values() if each.delay), None) if pipe.state == "running" else None
    positions = {p: progress.get(p, Progress()).offset for p in range(pipe.partitions or len(progress))}
    bounds = () if source is None else source.partitions
    copied = ("source", "target", "format", "registry", "key", "dead_letter", "epoch_unit", "timezone", "max_columns")
    return PipeInfo(
        name=pipe.name,
        state="delayed" if delay else pipe.state,
        problem=pipe.problem or delay,
        lag=sum(max(each.end - positions.get(each.partition, 0), 0) for each in bounds),
        rows=sum(each.rows for each in progress.values()),
        dead=sum(each.dead for each in progress.values()),
        positions=positions,
        on_error=settings.on_error or ("stop" if settings.key else "dead_letter"),
        created_at=pipe.created_at,
        **{name: getattr(settings, name) for name in copied},
    )
