"""Creates, lists, changes, pauses and deletes pipes."""

import json
import logging
import re
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Any

from jjq.access.by_name import by_name
from jjq.api.pipes import pipe_not_found_error
from jjq.api.topic import Topic
from jjq.base.imports import hide_lazy_imports
from jjq.catalog.pipes import BLOCKED, PipeCatalog, PipeConflict, PipeProgress, PipeRow
from jjq.columns.evolution import schema_from_text
from jjq.decoding.protobuf_settings import with_compiled_proto
from jjq.engine import topics
from jjq.engine.channels.dead_letter_topics import topics_used_by_channels
from jjq.engine.pipes.source import source_offsets, start_positions
from jjq.engine.pipes.stored_warnings import WARNINGS, clear_warnings
from jjq.engine.topic_log import find_topic, open_topic
from jjq.errors import Hint, InvalidArgument, PipeExists
from jjq.history.versions import ANY_VERSION
from jjq.model import LogPosition, TopicOffsets, TopicRow, check_name
from jjq.pipe_settings import Decoding, PipeInfo, PipeSettings
from jjq.start import Edge, parse_for
from jjq.storage.context import Context
lazy from jjq.engine.pipes import rebuild
lazy from jjq.engine.pipes import target as targets
lazy from jjq.engine.pipes.runner import PipeRunner
lazy from jjq.engine.pipes.stored_rows import has_source_columns, source_end_offsets
lazy from jjq.engine.pipes.target import check_settings, declared_columns, find_source, inherit_settings

__dir__ = hide_lazy_imports(globals())

log = logging.getLogger("jjq.pipes")


class EnginePipes:
    """Implements `Pipes`. The modules that decode are imported on first use, to keep opening a store quick."""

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
        """Creates a pipe; see `Store.create_pipe`.

        `check_dead_letter` can refuse the dead-letter topic by raising. It gets that topic's name, and whether it is a
        new one that is named after the target.
        """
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
        """Validates and stores a new pipe, and prepares an existing target. `create` describes the arguments."""
        settings = with_compiled_proto(settings, declared_columns(settings))
        context = self._context
        pipes = self._catalog.all()
        name = name or default_name(pipes, settings)
        for pipe in pipes:
            if pipe.name == name:
                return self._describe_existing(pipe, settings, exist_ok)
        source = find_source(context, settings)
        for pipe in pipes:
            is_retry = pipe.settings.dead_letter == source.name and pipe.settings.target == settings.target
            if is_retry and not pipe.rebuild:
                settings = inherit_settings(context, settings, pipe)
        dead_letter = settings.dead_letter or check_name(f"{name}.dead", "topic")
        is_free = not context.catalog.topic(dead_letter) and dead_letter not in topics_used_by_channels(context)
        has_default_name = dead_letter == f"{default_name(pipes, settings)}.dead"
        check_dead_letter(dead_letter, has_default_name and is_free)
        settings = replace(settings, dead_letter=dead_letter)
        _check_no_loop(pipes, settings)
        target = check_settings(context, settings)
        is_keyed = settings.key or (target and target.settings.key)
        if not is_keyed:
            _check_no_twin(pipes, source.id, settings)
        earliest_offsets = self._catalog.start_offsets(source.id)
        positions = start_positions(source, start)
        resumed_positions: dict[int, LogPosition] = {}
        if target is not None:
            resumed_positions = self._find_resume_positions(source, target, start, positions)
            settings = replace(settings, key=tuple(target.settings.key or ()))
            added_columns = None if settings.schema is None else declared_columns(settings)
            if added_columns is not None or target.settings.timestamps != "producer":
                state = topics.state_of(context, target)
                topics.alter(
                    context, state, partitions=None, added_columns=added_columns, settings={"timestamps": "producer"}
                )
        target_id = None if target is None else target.id
        ids = {"id": uuid.uuid4().hex, "source_id": source.id, "target_id": target_id}
        # Retention does not wait for the pipe yet. If it passes the start, `add` raises PipeConflict and we start later.
        while True:
            initial_progress = {
                partition: PipeProgress(*position) for partition, position in (positions | resumed_positions).items()
            }
            with suppress(PipeConflict):
                row = ids | {"name": name, "created_at": context.now_us()}
                if self._catalog.add(row, settings, initial_progress, earliest_offsets):
                    return self._describe([self._find(name)])[0]
                return self._describe_existing(self._find(name), settings, exist_ok)
            earliest_offsets = self._catalog.start_offsets(source.id)
            positions = start_positions(source, start)

    def _find_resume_positions(
        self, source: Topic, row: TopicRow, start: Any, positions: dict[int, LogPosition]
    ) -> dict[int, LogPosition]:
        """Returns where a deleted pipe into the target `row` ended, if the new pipe should continue from there.

        An empty result keeps `positions`, the positions that `start` gives. Raises InvalidArgument if rows would repeat.
        """
        target = open_topic(self._context, row)
        twin_pipes = [
            pipe for pipe in self._catalog.all() if pipe.source_id == source.id and pipe.settings.target == row.name
        ]
        has_records = any(offsets.end > offsets.start for offsets in target.offsets())
        is_empty = not has_records and not target.table_snapshots()
        requested_starts = parse_for(start, source.partitions)
        is_earliest = all(requested_starts.get(partition, Edge.EARLIEST) is Edge.EARLIEST for partition in positions)
        # A deleted pipe between these topics leaves its last progress.
        last_progress = self._catalog.deleted_pipe_positions(source.id, row.id)
        may_revive_rows = (
            is_earliest and not twin_pipes and has_source_columns(row.schema) and row.state.emptied is None
        )
        inherited_progress = None  # the progress of pipes into a topic that the target has replaced
        if may_revive_rows and (is_empty or not last_progress):
            inherited_progress = self._catalog.inherited_positions(source.id, row.id)
        if inherited_progress:
            end_offsets = {
                partition: progress.offset for partition, progress in (last_progress or inherited_progress).items()
            }
            _check_starts_after(
                positions,
                end_offsets,
                f"topic {row.name!r} was corrected or replaced after it got rows from {source.name!r}, which this pipe "
                "would add again, even deleted ones; to start over, empty the topic first",
            )
        if is_empty:
            return {}
        if last_progress and is_earliest:
            log.warning("%r has rows from %r, so the pipe continues where the deleted one ended", row.name, source.name)
            return {
                partition: LogPosition(progress.offset, progress.lineage)
                for partition, progress in last_progress.items()
            }
        if target.key:  # a repeated row only replaces itself
            return {}
        end_offsets = {partition: progress.offset for partition, progress in last_progress.items()}
        starts_over = not last_progress and not twin_pipes and is_earliest
        if starts_over and source.row.created_at <= row.created_at:
            # No progress remains if the pipe was lost, or deleted by release 0.4.0, so use the target's rows.
            end_offsets = source_end_offsets(self._context, target, source.name)
            # Release 0.5.0 passed no positions on to a replacement, which may also have deleted the last rows.
            if end_offsets:
                for former_id in {row.table_id, *row.tenure.names}:
                    for partition, progress in self._catalog.deleted_pipe_positions(source.id, former_id).items():
                        end_offsets[partition] = max(progress.offset, end_offsets.get(partition, 0))
        if starts_over and _was_rolled_back(source) and source_end_offsets(self._context, target, source.name):
            raise _rolled_back_error(source.name, row.name, positions)
        problem = f"topic {row.name!r} already has rows from {source.name!r}, which this pipe would add again"
        _check_starts_after(positions, end_offsets, problem)
        return {}

    def _describe_existing(self, pipe: PipeRow, settings: PipeSettings, exist_ok: bool) -> PipeInfo:
        """Describes a pipe that `create` found. Raises PipeExists without `exist_ok`, or if a given setting differs."""
        if not exist_ok:
            hint = Hint("pass exist_ok=True to use it", "add --exist-ok to use it", 'set "exist_ok": true to use it')
            raise PipeExists(f"pipe {pipe.name!r} already exists", hint=hint)
        stored_settings = asdict(pipe.settings)
        # The default means that the caller gave no value. Accept the stored one, which may have been altered.
        if settings.max_columns == Decoding().max_columns:
            settings = replace(settings, max_columns=stored_settings["max_columns"])
        if settings.schema and stored_settings["schema"]:
            declared_fields = list(schema_from_text(stored_settings["schema"]))
            if all(field in declared_fields for field in schema_from_text(settings.schema)):
                settings = replace(settings, schema=None)
        for name, value in asdict(settings).items():
            is_given = value not in (None, ())
            if is_given and value != stored_settings[name]:
                raise PipeExists(f"pipe {pipe.name!r} already exists with another {name}; alter it, or choose a name")
        return self._describe([pipe])[0]

    def all(self) -> list[PipeInfo]:
        return self._describe(self._catalog.all())

    def decoding_of(self, source: str) -> PipeSettings | None:
        """The settings of a pipe that knows the schemas of a topic's values."""
        for pipe in self._catalog.all():
            settings = pipe.settings
            if not pipe.rebuild and settings.source == source and (settings.registry or settings.proto):
                return settings
        return None

    def set_paused(self, name: str, paused: bool, skip: bool) -> None:
        self._catalog.set_paused(self._find(name), paused, skip)

    def delete(self, name: str) -> None:
        self.cancel_rebuild(name)
        self._catalog.drop(self._find(name))

    def alter(
        self, name: str, changes: dict[str, Any], check_dead_letter: Callable[[str, bool], None] = lambda *_: None
    ) -> PipeInfo:
        """Changes a pipe's settings, trying again if another process changes it first. See also `create`."""
        changes = dict(changes)
        clears_warnings = WARNINGS in changes
        if changes.pop(WARNINGS, None) is not None:
            raise InvalidArgument("a pipe's warnings cannot be set; pass None to clear them")
        while True:
            pipe = self._find_without_rebuild(name)
            settings = targets.apply_changes(pipe.settings, changes)
            settings = replace(settings, dead_letter=settings.dead_letter or f"{name}.dead")
            if settings.dead_letter != pipe.settings.dead_letter:
                check_dead_letter(str(settings.dead_letter), False)
                targets.check_may_leave_dead_letters(self._context, pipe.settings)
                _check_no_loop([other for other in self._catalog.all() if other.id != pipe.id], settings)
            targets.alter_target(self._context, name, settings, changes.keys())
            notes = clear_warnings(pipe.notes) if clears_warnings else pipe.notes
            with suppress(PipeConflict):
                self._catalog.set_settings(pipe, settings, notes)
                return self._describe([self._find(name)])[0]

    def rebuild(self, name: str, changes: dict[str, Any], accept_loss: bool) -> None:
        by_name(
            self._topic, lambda _: rebuild.begin(self._context, self._find_without_rebuild(name), changes, accept_loss)
        )

    def cancel_rebuild(self, name: str) -> None:
        hidden_pipe = self._rebuild_of(self._find(name))
        if hidden_pipe:
            rebuild.cancel(self._context, hidden_pipe)

    def _rebuild_of(self, pipe: PipeRow) -> PipeRow | None:
        """Returns the hidden pipe that is rebuilding this one, if there is one."""
        return next((other for other in self._catalog.all() if other.rebuild and other.visible_name == pipe.name), None)

    def _find_without_rebuild(self, name: str) -> PipeRow:
        """Finds a pipe, and discards a rebuild of it that has failed. Raises InvalidArgument if one is in progress."""
        hidden_pipe = self._rebuild_of(self._find(name))
        if hidden_pipe:
            if hidden_pipe.state == "running":
                raise rebuild.in_progress_error(name)
            rebuild.cancel(self._context, hidden_pipe)
        return self._find(name)

    def dead_letter_routes(self) -> dict[str, list[tuple[str, str]]]:
        """Maps each dead-letter topic that a pipe creates itself to the (source, target) of all pipes using it."""
        pipes = self._catalog.all()
        if not pipes:
            return {}
        creation_times = {topic.name: topic.created_at for topic in self._context.catalog.awake_topics()}
        routes: dict[str, list[tuple[str, str]]] = {}
        own_topics = set()
        for pipe in pipes:
            settings = pipe.settings
            dead_letter = str(settings.dead_letter)
            routes.setdefault(dead_letter, []).append((settings.source, settings.target))
            is_default = re.fullmatch(rf"{re.escape(default_name([], settings))}(-\d+)?\.dead", dead_letter)
            predates_pipe = dead_letter in creation_times and creation_times[dead_letter] < pipe.created_at
            if is_default and dead_letter == f"{pipe.name}.dead" and not predates_pipe:
                own_topics.add(dead_letter)
        if not own_topics:
            return {}
        return {name: routes[name] for name in own_topics - topics_used_by_channels(self._context)}

    def run(self, names: list[str] | None, follow: bool) -> None:
        runner = PipeRunner(
            self._context, lambda pipe: names is None or pipe.visible_name in names, waits_for_registry=not follow
        )
        if follow:
            runner.run_until_stopped()
        else:
            runner.catch_up()

    def _find(self, name: str) -> PipeRow:
        pipes_by_name = {pipe.name: pipe for pipe in self._catalog.all() if not pipe.rebuild}
        if name not in pipes_by_name:
            raise pipe_not_found_error(name, list(pipes_by_name))
        return pipes_by_name[name]

    def _describe(self, pipes: list[PipeRow]) -> list[PipeInfo]:
        """Returns the state and progress of pipes. A rebuild appears as a summary within the pipe that it rebuilds."""
        if not pipes:
            return []
        progress = self._catalog.progress()
        sources = source_offsets(self._context, {pipe.settings.source for pipe in pipes})
        rescued_counts = self._catalog.rescued_counts()
        descriptions = {}
        for pipe in pipes:
            descriptions[pipe.name] = _build_pipe_info(
                pipe,
                progress=progress.get(pipe.id, {}),
                source=sources.get(pipe.source_id),
                rescued=rescued_counts.get(pipe.id, 0),
            )
        rebuilds = [pipe for pipe in pipes if pipe.rebuild]
        for hidden_pipe in rebuilds:
            info = descriptions.pop(hidden_pipe.name)
            name = hidden_pipe.visible_name
            if name in descriptions:
                summary = {"state": info.state, "problem": info.problem, "lag": info.lag, "rows": info.rows}
                descriptions[name] = replace(descriptions[name], rebuild=summary)
        return list(descriptions.values())


def default_name(pipes: list[PipeRow], settings: PipeSettings) -> str:
    """Returns a pipe's default name: its target's, with `-2`, `-3` and so on if a pipe between other topics has it."""
    route = settings.source, settings.target
    used_names = {pipe.name for pipe in pipes if (pipe.settings.source, pipe.settings.target) != route}
    stem = settings.target.lstrip("._-") or "pipe"
    name = stem
    number = 1
    # A name is also unusable if the pipe's dead letters would go to its own source.
    while name in used_names or (settings.dead_letter or f"{name}.dead") == settings.source:
        number += 1
        name = f"{stem}-{number}"
    return check_name(name, "pipe")


def _was_rolled_back(topic: Topic) -> bool:
    """Returns whether a restore or revert created the topic, or one that it continues."""
    for version in topic.versions(up_to=ANY_VERSION):
        if version.operation in ("restore", "revert") and topic.row.keeps_offsets_of(version.topic_id):
            return True
    return False


def _rolled_back_error(source: str, target: str, positions: dict[int, LogPosition]) -> InvalidArgument:
    start_offsets = {partition: offset for partition, (offset, _) in positions.items()}
    flag_value = ",".join(f"{partition}={offset}" for partition, offset in start_offsets.items())
    starts = [
        (f"pass start={start_offsets}", "pass start='latest'"),
        (f"add --start {flag_value}", "add --start latest"),
        (f'set "start": {json.dumps(start_offsets)}', 'set "start": "latest"'),
    ]
    hints = [
        f"if it has none of the source's records, {first_start}; if it has all of them, {last_start}; otherwise pipe "
        "into a new topic"
        for first_start, last_start in starts
    ]
    problem = f"topic {target!r} has rows from {source!r}, which was restored or reverted, so this pipe may repeat them"
    return InvalidArgument(problem, hint=Hint(*hints))


def _check_starts_after(positions: dict[int, LogPosition], end_offsets: dict[int, int], problem: str) -> None:
    """Raises InvalidArgument, with a start that would work, if any position is before `end_offsets`."""
    start_offsets = {partition: offset for partition, (offset, _) in positions.items()}
    if any(start_offsets[partition] < end for partition, end in end_offsets.items() if partition in start_offsets):
        safe_offsets = {
            partition: max(offset, end_offsets.get(partition, 0)) for partition, offset in start_offsets.items()
        }
        flag_value = ",".join(f"{partition}={offset}" for partition, offset in safe_offsets.items())
        ways = f"pass start={safe_offsets}", f"add --start {flag_value}", f'set "start": {json.dumps(safe_offsets)}'
        raise InvalidArgument(problem, hint=Hint(*(f"to continue after them, {way}" for way in ways)))


def _check_no_twin(pipes: list[PipeRow], source_id: str, settings: PipeSettings) -> None:
    """Raises PipeExists if another pipe has the same source, target and format."""
    for pipe in pipes:
        has_same_topics = pipe.source_id == source_id and pipe.settings.target == settings.target
        if has_same_topics and pipe.settings.format == settings.format:
            raise PipeExists(
                f"pipe {pipe.visible_name!r} already decodes {settings.source!r} into {settings.target!r}, and a second "
                "one would repeat its rows; alter that pipe instead"
            )


def _check_no_loop(pipes: list[PipeRow], settings: PipeSettings) -> None:
    """Raises InvalidArgument if a chain of pipes could carry this pipe's dead letters back to its source."""
    routes = [pipe.settings for pipe in pipes]
    reachable_topics = {settings.dead_letter}
    while True:
        next_topics = {route.dead_letter for route in routes if route.source in reachable_topics}
        if next_topics <= reachable_topics:
            break
        reachable_topics |= next_topics
    if settings.source in reachable_topics:
        raise InvalidArgument(
            f"dead letters in {settings.dead_letter!r} would return to {settings.source!r}; choose another topic for them"
        )


def _build_pipe_info(
    pipe: PipeRow, progress: dict[int, PipeProgress], source: TopicOffsets | None, rescued: int
) -> PipeInfo:
    if pipe.state == "running" and pipe.partitions is None:  # its runner has yet to notice
        pipe = pipe._replace(state="stopped", problem=pipe.deleted_source_problem)
    elif pipe.state == "running" and pipe.is_target_deleted:  # its runner notices only when a record arrives
        pipe = pipe._replace(state="stopped", problem=pipe.deleted_target_problem)
    settings = pipe.settings
    delay = None
    if pipe.state == "running":
        delay = next((state.delay for state in progress.values() if state.delay), None)
    partitions = range(pipe.partitions or len(progress))
    positions = {partition: progress.get(partition, PipeProgress()).offset for partition in partitions}
    lag = 0
    if source is not None:
        lag = sum(max(offsets.end - positions.get(offsets.partition, 0), 0) for offsets in source.partitions)
    stopped_partition = next((partition for partition, state in progress.items() if state.blocked == BLOCKED), None)
    copied_names = (
        "source",
        "target",
        "format",
        "registry",
        "key",
        "dead_letter",
        "epoch_unit",
        "timezone",
        "max_columns",
    )
    return PipeInfo(
        name=pipe.name,
        state="delayed" if delay else pipe.state,
        problem=pipe.problem or delay,
        lag=lag,
        rows=sum(state.rows for state in progress.values()),
        dead=sum(state.dead for state in progress.values()),
        positions=positions,
        on_error=settings.on_error or settings.on_rejection,
        rescued=rescued,
        message=settings.message,
        warnings=tuple(pipe.notes.get(WARNINGS, ())),
        rebuilt=pipe.notes.get("rebuilt"),
        stopped_partition=stopped_partition,
        created_at=pipe.created_at,
        **{name: getattr(settings, name) for name in copied_names},
    )
