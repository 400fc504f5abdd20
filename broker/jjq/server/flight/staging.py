"""Flight actions on writers and staged files."""

import threading
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Any

from jjq.access.read_point import OverwritePoint, ReadPoint
from jjq.access.stage import Stage
from jjq.base.checks import check_int
from jjq.errors import InvalidArgument, JjqError, StoreError, TopicDeleted
from jjq.model import Slice, StagedFile, check_name
from jjq.server.auth.guard import PERMISSION_FOR
from jjq.server.flight.actions import FlightCall, action, check_list
from jjq.server.operations import staging
from jjq.server.operations.internals import internals, remove_statement_files, statement_stage, successor_of
from jjq.server.operations.rights import check_may_resume

MAX_INLINE_BYTES = 8 << 20  # of one stage, whose rows are in the reply that finishes it


@action
def writers(call: FlightCall) -> list[Any]:
    call.caller.authorize("writer.list", None)
    rows = []
    for writer in call.store.writers():
        query = None if writer.query is None else asdict(writer.query)
        rows.append([writer.id, writer.query_id, writer.last_batch, writer.updated_at, query])
    return rows


@action
def last_run(call: FlightCall, writer_id: Any) -> str | None:
    """Return the run ID of a writer's last batch, from which a new query resumes."""
    run_id = internals(call.store).last_run(check_name(writer_id, "writer"))
    if run_id is not None:
        check_may_resume(call.caller, writer_id, run_id)
    return run_id


@action
def reset_writer(call: FlightCall, writer_id: Any) -> bool:
    call.caller.authorize("writer.reset", None)
    return call.store.reset_writer(writer_id)


class StageHandle:
    """A client's stage. A retried write resumes at the first batch that was not stored."""

    def __init__(self, stage: Stage) -> None:
        self.stage = stage
        self.completed_writes: set[int] = set()  # numbers of completed writes
        self.finished = False
        self._batch_counts: dict[int, int] = {}  # batches stored per write
        self._mutex = threading.Lock()

    def write_once(self, number: int, index: int, write: Callable[[], object]) -> None:
        """Store batch `index` of write `number`, unless it is already stored."""
        with self._mutex:  # the disconnected attempt may still be running
            if self._batch_counts.get(number, 0) == index:
                write()
                self._batch_counts[number] = index + 1

    def finish(self) -> list[StagedFile]:
        with self._mutex:
            files = self.stage.finish()
            self.finished = True
        return files

    def close(self) -> None:
        # Wait for any running write: a descriptor closed under it could be reused for another file.
        with self._mutex:
            if not self.finished:
                self.stage.abandon()


def stage_of(
    call: FlightCall, handle: int, owner: Any = None, inline_bytes: int = 0, statement_id: Any = None
) -> StageHandle:
    """Return a stage, creating it on first use."""
    owner_key: Any = tuple(owner) if isinstance(owner, list) else owner  # validated by the stage
    inline_bytes = min(check_int(inline_bytes, "inline_bytes"), MAX_INLINE_BYTES)
    return call.require_session().handle(
        handle, StageHandle, lambda: StageHandle(statement_stage(call.store, owner_key, inline_bytes, statement_id))
    )


@action
def stage_finish(call: FlightCall, handle: int, writes: int) -> list[str]:
    """Finish a stage and return its files as JSON. `writes` detects a stage that was lost in a restart."""
    stage = stage_of(call, handle)
    if len(stage.completed_writes) != writes:
        raise StoreError("the broker restarted and lost this stage's earlier writes; write the batch again")
    files = stage.finish()
    call.state.remember_staged([staging.fingerprint(file) for file in files])
    call.require_session().close_handle(handle)
    return [file.to_json() for file in files]


@action
def commit(
    call: FlightCall,
    staged: Sequence[str],
    writer_id: Any = None,
    batch_id: Any = None,
    query_id: Any = None,
    run_id: Any = None,
    rows_may_differ: bool = False,
    read_at: Sequence[str] | None = None,
    change: Any = None,
    details: Any = None,
) -> dict[str, Any]:
    """Make staged files visible atomically, once per writer and batch ID."""
    files = staged_files(call, staged)
    if (reply := _earlier_commit(call, files)) is None:
        options = {"batch_id": batch_id, "query_id": query_id, "run_id": run_id, "rows_may_differ": rows_may_differ}
        options |= {"change": change, "details": details}
        if read_at is not None:
            options["read_at"] = [ReadPoint.from_json(text) for text in check_list(read_at, "read_at")]
            # Require read permission, because the error of a conflict reveals keys and sequence values.
            for point in options["read_at"]:
                call.topic("read", point.topic_id)
                # An overwrite needs commit permission even without files, because it decides what a revert undoes.
                if isinstance(point, OverwritePoint):
                    call.topic("commit", point.topic_id)
        try:
            reply = staging.commit(
                call.store, call.caller, files, call.state.staged_files, writer_id=writer_id, **options
            )
        except JjqError:
            if (reply := _earlier_commit(call, files)) is None:  # the first attempt may have finished meanwhile
                raise
    positions = [[name, [[p, *bounds] for p, bounds in ranges.items()]] for name, ranges in reply["positions"].items()]
    return reply | {"positions": positions}


def _earlier_commit(call: FlightCall, files: list[StagedFile]) -> dict[str, Any] | None:
    """Return the result of a resent commit that any broker of the cluster has already executed."""
    cluster = call.state.cluster
    if cluster is None or not call.is_resent or not (start_offsets := cluster.receipts.committed_at(files)):
        return None
    positions: dict[str, dict[int, list[int]]] = {}
    for file, start in zip(files, start_offsets, strict=True):
        # A partition's range runs from the start of its first file to the end of its last file.
        positions.setdefault(file.topic, {}).setdefault(file.partition, [start, start])[1] = start + file.rows
    return {"positions": positions, "duplicate": False, "transaction": None}


@action
def fill_draft(call: FlightCall, topic_id: Any, source_id: Any, parts: Any, origins: Any = None) -> None:
    """Commit to a draft. Each part is a staged file, or `partition, start, end, lineage` in a topic of its name."""
    draft = call.topic("commit", topic_id)
    source = call.topic("read", source_id)
    contents = check_list(parts, "parts")
    if origins is not None and not (isinstance(origins, dict) and all(type(end) is int for end in origins.values())):
        raise InvalidArgument("origins must map the IDs of staged files to offsets")
    files = staged_files(call, [content for content in contents if isinstance(content, str)])
    staging.check_for_draft(call.store, files, call.state.staged_files)

    def parse_slice(fields: Any) -> Slice:
        numbers = [check_int(number, "an offset") for number in check_list(fields, "parts")]
        if len(numbers) != 4:
            raise InvalidArgument("a part must be a staged file, or a list of partition, start, end, lineage")
        return Slice(source.id, source.name, source.check_partition(numbers[0]), numbers[1], numbers[2], numbers[3], 0)

    next_files = iter(files)
    inputs = [next(next_files) if isinstance(content, str) else parse_slice(content) for content in contents]
    internals(call.store).fill_draft(draft.id, source.id, inputs, origins)


@action
def discard(call: FlightCall, staged: Sequence[str]) -> None:
    call.store.discard(staged_files(call, staged))


@action
def end_statement(call: FlightCall, statement_id: Any, topic_ids: Any) -> None:
    """Remove the uncommitted files that were staged with this ID. Only the statement's own tasks know it."""
    call.caller.require_somewhere(PERMISSION_FOR["commit"])
    remove_statement_files(call.store, statement_id, check_list(topic_ids, "topic_ids"))


def staged_files(call: FlightCall, staged: Sequence[str]) -> list[StagedFile]:
    """Parse and authorize a client's staged files."""
    files = [StagedFile.from_json(text) for text in check_list(staged, "staged")]
    for file in files:
        try:
            topic = call.topic("commit", file.topic_id)
        # A correction may have replaced the file's topic, which was then erased.
        except TopicDeleted:
            if (successor := successor_of(call.store, file)) is None:
                raise
            topic = call.topic("commit", successor.id)
        staging.check_target(topic, file)
    return files
