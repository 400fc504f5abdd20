"""Pipes and their positions. A position changes only if it still has the value that the caller read."""

import json
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

from jjq.catalog.meta_keys import Meta
from jjq.catalog.released_names import release
from jjq.catalog.rows import Driver, Statements, check_current, transaction
from jjq.pipe_settings import PipeSettings

BLOCKED = 1
MAY_SKIP = 2
REBUILD = "#rebuild:"  # the hidden pipe that rebuilds NAME is called `#rebuild:NAME`
_RUNNING_STATES = ("rebuilding", "mirroring", "protobuf")  # formats 1 to 3 store these instead of `running`


class PipeRebuild(NamedTuple):
    """The pipe that a hidden one rebuilds, and the draft of its dead letters."""

    pipe_id: str
    dead_id: str
    accepts_loss: bool


class PipeRow(NamedTuple):
    """A pipe as the catalog stores it. `partitions` is the source's count, or None if it was deleted."""

    id: str
    name: str
    source_id: str
    target_id: str | None
    stored_settings: str
    state: str
    problem: str | None
    revision: int
    created_at: int
    partitions: int | None
    is_target_deleted: bool

    @property
    def settings(self) -> PipeSettings:
        return PipeSettings.from_dict(json.loads(self.stored_settings))

    @property
    def is_keyed(self) -> bool:
        return bool(json.loads(self.stored_settings)["key"])

    @property
    def rebuild(self) -> PipeRebuild | None:
        return PipeRebuild(*json.loads(self.stored_settings)["rebuild"]) if self.name.startswith(REBUILD) else None

    @property
    def notes(self) -> dict[str, Any]:
        """What the pipe remembers beside its settings, such as the report of its last rebuild."""
        return dict(json.loads(self.stored_settings).get("notes", {}))

    def with_notes(self, notes: Mapping[str, Any]) -> PipeRow:
        return self._replace(
            stored_settings=_encode_settings(self.settings, notes, self.rebuild), revision=self.revision + 1
        )

    @property
    def deleted_source_problem(self) -> str:
        return f"the source {self.settings.source!r} was deleted"

    @property
    def deleted_target_problem(self) -> str:
        return f"the target {self.settings.target!r} was deleted; `jjq pipe rebuild {self.visible_name}` fills it again"

    @property
    def visible_name(self) -> str:
        return self.name.removeprefix(REBUILD)

    @property
    def scope(self) -> str:
        """The scope of all changes to the pipe; see `Driver.scoped`."""
        return f"pipe {self.id}"


class PipeProgress(NamedTuple):
    """A pipe's state in one partition; see the table `pipe_positions`."""

    offset: int = 0
    lineage: int = 0
    rows: int = 0
    dead: int = 0
    blocked: int = 0
    delay: str | None = None


class PipeConflict(Exception):
    """Rolls back a transaction because another process has moved, paused or deleted the pipe.

    For a new pipe, it means that the start of the source has moved.
    """


@dataclass(frozen=True, slots=True)
class PipeMove:
    """A change of progress in some partitions. With a `problem`, the pipe also stops."""

    pipe: PipeRow
    before: Mapping[int, PipeProgress]
    after: Mapping[int, PipeProgress]
    problem: str | None = None
    target_id: str | None = None
    rescued_rows: int = 0
    notes: Mapping[str, Any] | None = None  # if they change
    dead_letters_at: int | None = None  # the time, if it adds dead letters

    def apply(self, tx: Statements) -> None:
        """Saves the change in a transaction of the pipe's scope. Raises PipeConflict."""
        pipe = self.pipe
        progress = _read_progress(tx, pipe.id)
        has_moved = any(progress.get(partition, PipeProgress()) != self.before[partition] for partition in self.after)
        if has_moved:
            raise PipeConflict
        _check_revision(tx, pipe)
        _save_progress(tx, pipe.id, self.after)
        if self.notes is not None:
            tx.run("set_pipe_settings", id=pipe.id, settings=pipe.with_notes(self.notes).stored_settings)
        if self.dead_letters_at is not None:
            tx.run("set_meta", key=Meta.LAST_DEAD_OF_PIPE.key(pipe.id), value=str(self.dead_letters_at))
        if self.rescued_rows:
            tx.run("add_pipe_rescues", id=pipe.id, rows=self.rescued_rows)
        if self.target_id != pipe.target_id and self.target_id is not None:
            tx.run("set_pipe_target", id=pipe.id, target_id=self.target_id)
        if self.problem is not None:
            tx.run("set_pipe_state", id=pipe.id, state="stopped", problem=self.problem)


class PipeCatalog:
    """Reads and changes pipes. Each method is one transaction, and changes are durable."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def all(self) -> list[PipeRow]:
        """Returns all pipes in name order, including the hidden pipes of rebuilds."""
        pipes = (PipeRow(*row) for row in self._driver.rows("pipes"))
        return [pipe._replace(state="running") if pipe.state in _RUNNING_STATES else pipe for pipe in pipes]

    def rescued_counts(self) -> dict[str, int]:
        """Returns the number of rescued rows by pipe ID."""
        return {row[0]: row[1] for row in self._driver.rows("pipe_rescues")}

    def deleted_pipe_positions(self, source_id: str, target_id: str) -> dict[int, PipeProgress]:
        """The positions of the last deleted pipe between two topics."""
        return _read_progress(self._driver, f"{source_id} {target_id}")

    def inherited_positions(self, source_id: str, target_id: str) -> dict[int, PipeProgress]:
        """Returns the positions of the last deleted pipe from the source into a topic that the target has replaced."""
        return _read_progress(self._driver, f"{source_id}>{target_id}")

    def progress(self) -> dict[str, dict[int, PipeProgress]]:
        """Returns the progress of all pipes, by pipe ID and partition."""
        return _group_by_pipe(self._driver.rows("all_pipe_positions"))

    def start_offsets(self, source_id: str) -> dict[int, int]:
        """The first offset that each partition of a source still has."""
        return _read_start_offsets(self._driver, source_id)

    @transaction
    def add(
        self,
        row: dict[str, Any],
        settings: PipeSettings,
        start_positions: Mapping[int, PipeProgress],
        source_start_offsets: Mapping[int, int],
        rebuild: PipeRebuild | None = None,
        notes: Mapping[str, Any] | None = None,
    ) -> bool:
        """Adds a pipe. Returns False, without changes, if the name is taken.

        Raises PipeConflict if the source no longer begins at `source_start_offsets`.
        """
        with self._driver.write(durable=True) as tx:
            check_current(tx, row["source_id"], settings.source)
            if row["target_id"]:
                check_current(tx, row["target_id"], settings.target)
            if _read_start_offsets(tx, row["source_id"]) != source_start_offsets:
                raise PipeConflict
            text = _encode_settings(settings, notes or {}, rebuild)
            if was_added := bool(tx.run("add_pipe", **row, settings=text, state="running")):
                _save_progress(tx, row["id"], start_positions)
            return was_added

    @transaction
    def set_paused(self, pipe: PipeRow, paused: bool, skip: bool) -> None:
        """Pauses or resumes a pipe, and clears its problem. With `skip`, blocked partitions may skip their record."""
        with self._driver.scoped(pipe.scope).write(durable=True) as tx:
            tx.run("set_pipe_state", id=pipe.id, state="paused" if paused else "running", problem=None)
            blocked_state = MAY_SKIP if skip else BLOCKED if paused else 0
            tx.run("unblock_pipe", id=pipe.id, blocked=blocked_state)

    @transaction
    def set_settings(self, pipe: PipeRow, settings: PipeSettings, notes: Mapping[str, Any] | None = None) -> None:
        """Replaces a pipe's settings, and its `notes` if they are given. Raises PipeConflict."""
        if notes is None:
            notes = pipe.notes
        with self._driver.scoped(pipe.scope).write(durable=True) as tx:
            _check_revision(tx, pipe)
            tx.run("set_pipe_settings", id=pipe.id, settings=_encode_settings(settings, notes, pipe.rebuild))

    @transaction
    def set_target(self, pipe: PipeRow, target_id: str) -> bool:
        """Gives a pipe its target. Returns False if the pipe has a target already, or was deleted."""
        with self._driver.scoped(pipe.scope).write(durable=True) as tx:
            return bool(tx.run("set_pipe_target", id=pipe.id, target_id=target_id))

    @transaction
    def fence_pending_commits(self, target_id: str) -> None:
        """Fails the commits that pipes are preparing for a target."""
        with self._driver.write(durable=True) as tx:
            tx.run("overtake_pipes", target_id=target_id)

    @transaction
    def move(self, move: PipeMove) -> None:
        with self._driver.scoped(move.pipe.scope).write(durable=True) as tx:
            move.apply(tx)

    @transaction
    def drop(self, pipe: PipeRow) -> None:
        with self._driver.scoped(pipe.scope).write(durable=True) as tx:
            if pipe.rebuild is None:
                _leave_positions(tx, pipe.id)
                release(tx, "pipe", pipe.id)
            for statement in ("drop_pipe_positions", "drop_pipe_rescues", "drop_pipe"):
                tx.run(statement, id=pipe.id)
            tx.run("drop_meta", key=Meta.LAST_DEAD_OF_PIPE.key(pipe.id))
            tx.run("drop_lost_routes")


def _encode_settings(settings: PipeSettings, notes: Mapping[str, Any], rebuild: PipeRebuild | None) -> str:
    return json.dumps(asdict(settings) | {"notes": notes} | ({"rebuild": rebuild} if rebuild else {}))


def check_caught_up(reads: Statements | Driver, hidden_pipe: PipeRow, ignored_partitions: Collection[int]) -> None:
    """Raises PipeConflict if a pipe is ahead of its rebuild in a partition outside `ignored_partitions`."""
    assert hidden_pipe.rebuild is not None
    live_progress, rebuild_progress = (
        _read_progress(reads, pipe_id) for pipe_id in (hidden_pipe.rebuild.pipe_id, hidden_pipe.id)
    )
    if any(
        position.offset > rebuild_progress.get(p, PipeProgress()).offset
        for p, position in live_progress.items()
        if p not in ignored_partitions
    ):
        raise PipeConflict


def _read_progress(reads: Statements | Driver, pipe_id: str) -> dict[int, PipeProgress]:
    return _group_by_pipe(reads.rows("pipe_positions", id=pipe_id)).get(pipe_id, {})


def adopt_rebuild(
    tx: Statements,
    hidden_pipe: PipeRow,
    expected_progress: Mapping[int, PipeProgress],
    target_id: str | None,
    report: Mapping[str, Any],
) -> None:
    """Gives a pipe the settings and progress of its rebuild, and removes the hidden pipe.

    Raises PipeConflict if the hidden pipe has moved.
    """
    assert hidden_pipe.rebuild is not None
    has_changed = (
        tx.row("pipe_revision", id=hidden_pipe.id) != (hidden_pipe.revision, hidden_pipe.target_id)
        or _read_progress(tx, hidden_pipe.id) != expected_progress
    )
    if has_changed:
        raise PipeConflict
    pipe_id = hidden_pipe.rebuild.pipe_id
    settings = _encode_settings(hidden_pipe.settings, hidden_pipe.notes | {"rebuilt": report}, None)
    ids = {"id": pipe_id, "source_id": hidden_pipe.source_id, "target_id": target_id}
    _leave_positions(tx, pipe_id)  # in case the replaced table is brought back
    if not tx.run("take_over_pipe", **ids, settings=settings, created_at=hidden_pipe.created_at):
        raise PipeConflict
    for table in ("positions", "rescues"):
        _reassign_rows(tx, table, hidden_pipe.id, pipe_id)
    tx.run("drop_meta", key=Meta.LAST_DEAD_OF_PIPE.key(pipe_id))
    tx.run("drop_pipe", id=hidden_pipe.id)


def _leave_positions(tx: Statements, pipe_id: str) -> None:
    """Stores a pipe's positions under its source and target, for `PipeCatalog.deleted_pipe_positions`."""
    if route := tx.row("pipe_route", id=pipe_id):
        _reassign_rows(tx, "positions", pipe_id, route[0])


def inherit_positions(tx: Statements, old_id: str, new_id: str) -> None:
    """Passes the positions of deleted pipes on to their target's replacement; see `PipeCatalog.inherited_positions`.

    A topic's own positions take precedence over those that it has inherited.
    """
    tx.run_many("inherit_pipe_positions", [{"old": separator + old_id, "new": f">{new_id}"} for separator in " >"])


def copy_positions(
    tx: Statements, old_id: str, new_id: str, translate: Callable[[int, PipeProgress], PipeProgress]
) -> None:
    """Copies the saved positions of deleted pipes from a topic to its copy, so that new pipes can continue there.

    Where the topic was a pipe's source, `translate` converts each partition's position to the copy's offsets.
    """
    for route, progress in _group_by_pipe(tx.rows("all_pipe_positions")).items():
        if old_id in route:
            positions = {
                p: translate(p, position) if route.startswith(old_id) else position for p, position in progress.items()
            }
            _save_progress(tx, route.replace(old_id, new_id), positions)


def _reassign_rows(tx: Statements, table: str, old_id: str, new_id: str) -> None:
    tx.run(f"drop_pipe_{table}", id=new_id)
    tx.run(f"move_pipe_{table}", id=old_id, new_id=new_id)


def _check_revision(tx: Statements, pipe: PipeRow) -> None:
    if (tx.row("pipe_revision", id=pipe.id) or [None])[0] != pipe.revision:
        raise PipeConflict


def _read_start_offsets(reads: Statements | Driver, topic_id: str) -> dict[int, int]:
    return {row[1]: row[2] for row in reads.rows("partitions", topic_id=topic_id)}


def _save_progress(tx: Statements, pipe_id: str, progress: Mapping[int, PipeProgress]) -> None:
    tx.run_many(
        "set_pipe_position", [{"id": pipe_id, "partition": p, **position._asdict()} for p, position in progress.items()]
    )


def _group_by_pipe(rows: list[tuple[Any, ...]]) -> dict[str, dict[int, PipeProgress]]:
    progress_by_pipe: dict[str, dict[int, PipeProgress]] = {}
    for pipe_id, partition, *values in rows:
        progress_by_pipe.setdefault(pipe_id, {})[partition] = PipeProgress(*values)
    return progress_by_pipe
