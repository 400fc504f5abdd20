"""Creates, lists, changes, pauses and deletes pipes."""

from __future__ import annotations

import itertools
import json
import logging
import re
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Any

from jjq.access.by_name import by_name
from jjq.api.pipes import not_found
from jjq.api.topic import Topic
from jjq.catalog.pipes import BLOCKED, Overtaken, PipeCatalog, PipeRow, Progress
from jjq.columns.evolution import schema_from_text
from jjq.config import EMPTIED
from jjq.decoding.protobuf_settings import with_compiled_proto
from jjq.engine import topics
from jjq.engine.channels.dead_letter_topics import used_by_channels
from jjq.engine.pipes.source import source_offsets, start_positions
from jjq.engine.topic_log import find_topic, open_topic
from jjq.errors import Hint, InvalidArgument, PipeExists
from jjq.model import Place, TopicOffsets, TopicRow, check_name
from jjq.pipe_settings import Decoding, PipeInfo, PipeSettings
from jjq.start import Edge, parse_for
from jjq.storage.context import Context

log = logging.getLogger("jjq.pipes")


class EnginePipes:
    """Implements `Pipes`. Decoding loads on first use."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._catalog = PipeCatalog(context.catalog.driver)

    def create(
        self,
        settings: PipeSettings,
        name: str | None,
        start: Any,
        exist_ok: bool,
        check_dead_letter: Callable[[str, bool], None] = lambda *_: None,
    ) -> PipeInfo:
        """`check_dead_letter` gets that topic's name, and whether it is a new one that is named after the target."""
        return by_name(self._topic, lambda _: self._create(settings, name, start, exist_ok, check_dead_letter))

    def _topic(self, name: str) -> Topic:
        return find_topic(self._context, name)

    def _create(
        self,
        settings: PipeSettings,
        name: str | None,
        start: Any,
        exist_ok: bool,
        check_dead_letter: Callable[[str, bool], None],
    ) -> PipeInfo:
        from jjq.engine.pipes.target import check_settings, declared_columns, find_source, inherited

        settings = with_compiled_proto(settings, declared_columns(settings))
        context = self._context
        known = self._catalog.all()
        name = name or default_name(known, settings)
        if same := next((each for each in known if each.name == name), None):
            return self._existing(same, settings, exist_ok)
        source = find_source(context, settings)
        for each in known:
            if not each.rebuild and (each.settings.dead_letter, each.settings.target) == (source.name, settings.target):
                settings = inherited(context, settings, each)
        dead = settings.dead_letter or check_name(f"{name}.dead", "topic")
        is_free = not context.catalog.topic(dead) and dead not in used_by_channels(context)
        check_dead_letter(dead, dead == f"{default_name(known, settings)}.dead" and is_free)
        settings = replace(settings, dead_letter=dead)
        _check_no_loop(known, settings)
        target = check_settings(context, settings)
        if not (settings.key or (target and target.config.get("key"))):
            _check_no_twin(known, source.id, settings)
        earliest = self._catalog.earliest(source.id)
        places = start_positions(source, start)
        continued = {} if target is None else self._continued(source, target, start, places)
        if target is not None:
            settings = replace(settings, key=tuple(target.config.get("key") or ()))
            added = None if settings.schema is None else declared_columns(settings)
            if added is not None or target.config.get("timestamps") != "producer":
                topics.alter(context, topics.state_of(context, target), None, added, {"timestamps": "producer"})
        ids = {"id": uuid.uuid4().hex, "source_id": source.id, "target_id": target and target.id}
        while True:  # retention does not wait for the pipe yet, so it may pass the start
            starts = {p: Progress(*place) for p, place in (places | continued).items()}
            with suppress(Overtaken):
                if self._catalog.add(ids | {"name": name, "created_at": context.now_us()}, settings, starts, earliest):
                    return self._describe([self._find(name)])[0]
                return self._existing(self._find(name), settings, exist_ok)
            earliest = self._catalog.earliest(source.id)
            places = start_positions(source, start)

    def _continued(self, source: Topic, row: TopicRow, start: Any, places: dict[int, Place]) -> dict[int, Place]:
        """The positions that replace `earliest` after a deleted pipe. Raises InvalidArgument if rows would repeat."""
        from jjq.engine.pipes.stored import has_origins, source_ends

        target = open_topic(self._context, row)
        others = [
            each for each in self._catalog.all() if each.source_id == source.id and each.settings.target == row.name
        ]
        is_empty = not any(each.end > each.start for each in target.offsets()) and not target.table_snapshots()
        named = parse_for(start, source.partitions)
        is_earliest = all(named.get(each, Edge.EARLIEST) is Edge.EARLIEST for each in places)
        left = self._catalog.left_at(source.id, row.id)
        may_revive = is_earliest and not others and has_origins(row.schema) and EMPTIED not in row.config
        if may_revive and (is_empty or not left) and (inherited := self._catalog.inherited(source.id, row.id)):
            ends = {p: each.offset for p, each in (left or inherited).items()}
            _check_starts_after(
                places,
                ends,
                f"topic {row.name!r} was corrected or replaced after it got rows from {source.name!r}, which this pipe "
                "would add again, even deleted ones; to start over, empty the topic first",
            )
        if is_empty:
            return {}
        if left and is_earliest:
            log.warning("%r has rows from %r, so the pipe continues where the deleted one ended", row.name, source.name)
            return {p: (each.offset, each.lineage) for p, each in left.items()}
        if target.key:
            return {}
        ends = {p: each.offset for p, each in left.items()}
        if not left and not others and is_earliest and source.row.created_at <= row.created_at:
            ends = source_ends(self._context, target, source.name)  # the pipe was lost, or deleted by version 0.4.0
            # A replacement by version 0.5.0 inherited no positions, and may have deleted the last rows.
            for former in {row.origin, *row.swap.names} if ends else ():
                ends |= {
                    p: max(at.offset, ends.get(p, 0)) for p, at in self._catalog.left_at(source.id, former).items()
                }
        problem = f"topic {row.name!r} already has rows from {source.name!r}, which this pipe would add again"
        _check_starts_after(places, ends, problem)
        return {}

    def _existing(self, pipe: PipeRow, wanted: PipeSettings, exist_ok: bool) -> PipeInfo:
        if not exist_ok:
            hint = Hint("pass exist_ok=True to use it", "add --exist-ok to use it", 'set "exist_ok": true to use it')
            raise PipeExists(f"pipe {pipe.name!r} already exists", hint=hint)
        stored = asdict(pipe.settings)
        if wanted.max_columns == Decoding().max_columns:  # not given, so it may have been altered since
            wanted = replace(wanted, max_columns=stored["max_columns"])
        if wanted.schema and stored["schema"]:
            declared = list(schema_from_text(stored["schema"]))
            if all(each in declared for each in schema_from_text(wanted.schema)):
                wanted = replace(wanted, schema=None)
        if other := [name for name, value in asdict(wanted).items() if value not in (None, (), stored[name])]:
            raise PipeExists(f"pipe {pipe.name!r} already exists with another {other[0]}; alter it, or choose a name")
        return self._describe([pipe])[0]

    def all(self) -> list[PipeInfo]:
        return self._describe(self._catalog.all())

    def decoding_of(self, source: str) -> PipeSettings | None:
        """The settings of a pipe that knows the schemas of a topic's values."""
        settings = (pipe.settings for pipe in self._catalog.all() if not pipe.rebuild)
        return next((each for each in settings if each.source == source and (each.registry or each.proto)), None)

    def set_paused(self, name: str, paused: bool, skip: bool) -> None:
        self._catalog.set_paused(self._find(name), paused, skip)

    def delete(self, name: str) -> None:
        self.cancel_rebuild(name)
        self._catalog.drop(self._find(name))

    def alter(
        self, name: str, changes: dict[str, Any], check_dead_letter: Callable[[str, bool], None] = lambda *_: None
    ) -> PipeInfo:
        from jjq.engine.pipes import target as targets

        while True:
            pipe = self._without_rebuild(name)
            settings = targets.changed(pipe.settings, changes)
            settings = replace(settings, dead_letter=settings.dead_letter or f"{name}.dead")
            if settings.dead_letter != pipe.settings.dead_letter:
                check_dead_letter(str(settings.dead_letter), False)
                targets.check_may_leave_letters(self._context, pipe.settings)
                _check_no_loop([each for each in self._catalog.all() if each.id != pipe.id], settings)
            targets.alter_target(self._context, name, settings, changes.keys())
            with suppress(Overtaken):
                self._catalog.set_settings(pipe, settings)
                return self._describe([self._find(name)])[0]

    def rebuild(self, name: str, changes: dict[str, Any], accept_loss: bool) -> None:
        from jjq.engine.pipes import rebuild

        by_name(self._topic, lambda _: rebuild.begin(self._context, self._without_rebuild(name), changes, accept_loss))

    def cancel_rebuild(self, name: str) -> None:
        if hidden := self._rebuild_of(self._find(name)):
            from jjq.engine.pipes import rebuild

            rebuild.cancel(self._context, hidden)

    def _rebuild_of(self, pipe: PipeRow) -> PipeRow | None:
        return next((each for each in self._catalog.all() if each.rebuild and each.visible_name == pipe.name), None)

    def _without_rebuild(self, name: str) -> PipeRow:
        """Finds a pipe, and discards a rebuild of it that has failed. Raises InvalidArgument if one is in progress."""
        from jjq.engine.pipes import rebuild

        if hidden := self._rebuild_of(self._find(name)):
            if hidden.state == "running":
                raise rebuild.in_progress(name)
            rebuild.cancel(self._context, hidden)
        return self._find(name)

    def letter_routes(self) -> dict[str, list[tuple[str, str]]]:
        """For each dead-letter topic that a pipe creates itself, the source and target of all pipes that write to it."""
        pipes = [(each, each.settings) for each in self._catalog.all()]
        created = {each.name: each.created_at for each in self._context.catalog.topics()} if pipes else {}
        routes: dict[str, list[tuple[str, str]]] = {}
        own = set()
        for pipe, settings in pipes:
            dead = str(settings.dead_letter)
            routes.setdefault(dead, []).append((settings.source, settings.target))
            is_default = re.fullmatch(rf"{re.escape(default_name([], settings))}(-\d+)?\.dead", dead)
            if is_default and dead == f"{pipe.name}.dead" and created.get(dead, pipe.created_at) >= pipe.created_at:
                own.add(dead)
        return {name: routes[name] for name in own - used_by_channels(self._context)} if own else {}

    def run(self, names: list[str] | None, follow: bool) -> None:
        from jjq.engine.pipes.runner import Runner

        runner = Runner(self._context, lambda pipe: names is None or pipe.visible_name in names, patient=not follow)
        runner.follow() if follow else runner.catch_up()

    def _find(self, name: str) -> PipeRow:
        known = {each.name: each for each in self._catalog.all() if not each.rebuild}
        if name not in known:
            raise not_found(name, list(known))
        return known[name]

    def _describe(self, pipes: list[PipeRow]) -> list[PipeInfo]:
        if not pipes:
            return []
        progress = self._catalog.progress()
        sources = source_offsets(self._context, {each.settings.source for each in pipes})
        rescued = self._catalog.rescued()
        found = {
            p.name: _info(p, progress.get(p.id, {}), sources.get(p.source_id), rescued.get(p.id, 0)) for p in pipes
        }
        for hidden in (each for each in pipes if each.rebuild):
            info = found.pop(hidden.name)
            name = hidden.visible_name
            if name in found:
                summary = {each: getattr(info, each) for each in ("state", "problem", "lag", "rows")}
                found[name] = replace(found[name], rebuild=summary)
        return list(found.values())


def default_name(known: list[PipeRow], settings: PipeSettings) -> str:
    """The target's name, with `-2`, `-3` and so on while a pipe between other topics has it."""
    route = settings.source, settings.target
    taken = {each.name for each in known if (each.settings.source, each.settings.target) != route}
    first = settings.target.lstrip("._-") or "pipe"
    names = itertools.chain([first], (f"{first}-{number}" for number in itertools.count(2)))
    return check_name(
        next(
            each for each in names if each not in taken and (settings.dead_letter or f"{each}.dead") != settings.source
        ),
        "pipe",
    )


def _check_starts_after(places: dict[int, Place], ends: dict[int, int], problem: str) -> None:
    if any(places[p][0] < end for p, end in ends.items() if p in places):
        after = {p: max(offset, ends.get(p, 0)) for p, (offset, _) in places.items()}
        listed = ",".join(f"{p}={offset}" for p, offset in after.items())
        ways = f"pass start={after}", f"add --start {listed}", f'set "start": {json.dumps(after)}'
        raise InvalidArgument(problem, hint=Hint(*(f"to continue after them, {way}" for way in ways)))


def _check_no_twin(known: list[PipeRow], source_id: str, settings: PipeSettings) -> None:
    for each in known:
        if (each.source_id, each.settings.target, each.settings.format) == (
            source_id,
            settings.target,
            settings.format,
        ):
            raise PipeExists(
                f"pipe {each.visible_name!r} already decodes {settings.source!r} into {settings.target!r}, and a second "
                "one would repeat its rows; alter that pipe instead"
            )


def _check_no_loop(known: list[PipeRow], settings: PipeSettings) -> None:
    routes = [each.settings for each in known]
    reached = {settings.dead_letter}
    while more := {each.dead_letter for each in routes if each.source in reached} - reached:
        reached |= more
    if settings.source in reached:
        raise InvalidArgument(
            f"dead letters in {settings.dead_letter!r} would return to {settings.source!r}; choose another topic for them"
        )


def _info(pipe: PipeRow, progress: dict[int, Progress], source: TopicOffsets | None, rescued: int) -> PipeInfo:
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
        on_error=settings.on_error or settings.on_rejection,
        rescued=rescued,
        message=settings.message,
        warnings=tuple(pipe.notes.get("warnings", ())),
        rebuilt=pipe.notes.get("rebuilt"),
        stopped_partition=next((p for p, each in progress.items() if each.blocked == BLOCKED), None),
        created_at=pipe.created_at,
        **{name: getattr(settings, name) for name in copied},
    )
