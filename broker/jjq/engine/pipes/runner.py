"""Runs pipes. One read waits for the sources of all of them, so an idle pipe costs nothing."""

from __future__ import annotations

import contextlib
import itertools
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence

import pyarrow as pa

from jjq.base.backoff import Backoff
from jjq.catalog.pipes import BLOCKED, MAY_SKIP, Overtaken, PipeCatalog, PipeRow
from jjq.decoding.extras import MissingExtra
from jjq.decoding.registry import SchemaPending
from jjq.decoding.values import reason_of
from jjq.engine.pipes import rebuild
from jjq.engine.pipes.order import Batch, counts, merged
from jjq.engine.pipes.worker import METADATA, Worker
from jjq.engine.read import Loss, Part, WaitingRead, Wanted, batches_of, read
from jjq.engine.topic_log import open_topic
from jjq.errors import InvalidArgument, JjqError, TopicDeleted, TopicInUse
from jjq.model import Place
from jjq.storage.context import Context
from jjq.storage.following.follower import Wait
from jjq.storage.space import draining

log = logging.getLogger("jjq.pipes")

_REFRESH_S = 1.0
_PIPE_BYTES, _MIN_PARTITION_BYTES, _READ_BYTES = 8 << 20, 256 << 10, 32 << 20
_REGISTRY_WAIT_S = 0.1  # after this, the other pipes have their turn
# A pipe that has caught up rests for a multiple of its last batch's time, so that a trickle gives few commits.
_REST_FACTOR, _MIN_REST_S, _MAX_REST_S = 4, 0.1, 2.0


class _Active:
    """A running pipe. One process decodes all its partitions, so that it can merge their records by timestamp."""

    def __init__(self, context: Context, worker: Worker) -> None:
        self.worker, self.source = worker, open_topic(context, context.topic_row(worker.pipe.source_id))
        self.partitions: list[int] = []
        self.shares = Counter[int]()  # records by partition in the last batch of a pipe with a backlog
        self.due_at, self.failed, self.backoff = 0.0, False, Backoff(0.2, 10.0)

    def wanted(self) -> list[Wanted]:
        shares = self.shares or Counter(self.partitions)
        unit = _PIPE_BYTES / shares.total()
        sizes = {p: max(int(unit * shares[p]), _MIN_PARTITION_BYTES) for p in self.partitions}
        return [
            Wanted(self.source, p, *self.worker.at(p)[:2], max_bytes=size, with_base=True) for p, size in sizes.items()
        ]


class Runner:
    """Runs the pipes that `owns` selects. Others may run them too, since only one commit can succeed.

    A `patient` runner waits for a schema registry instead of turning to other pipes.
    """

    def __init__(self, context: Context, owns: Callable[[PipeRow], bool], *, patient: bool = False) -> None:
        self._context, self._owns, self._catalog = context, owns, PipeCatalog(context.catalog.driver)
        self._registry_wait_s = None if patient else _REGISTRY_WAIT_S
        # Surrounds each batch.
        self.measured: Callable[[PipeRow], contextlib.AbstractContextManager[object]] = contextlib.nullcontext
        self._active: dict[str, _Active] = {}
        self._refresh_at, self._is_stale = 0.0, False
        self._stopping = threading.Event()
        self._read: WaitingRead | None = None
        # Keeps the sources followed between reads, and while a pipe rests.
        self._sources = context.listen(lambda: [each.source for each in self._active.values()])

    def catch_up(self) -> None:
        """Runs until each pipe has reached its source's present end, or has stopped or failed once."""
        ends = None
        while ends is None:
            self._refresh()
            with contextlib.suppress(TopicDeleted):  # a correction gives a source another ID, but keeps its offsets
                ends = {each.source.row.numbered_by: each.source.offsets() for each in self._active.values()}

        def is_behind(each: _Active) -> bool:
            is_live = not each.failed and each.worker.pipe.state == "running"
            own_ends = ends.get(each.source.row.numbered_by, ())
            is_before_end = any(each.worker.at(at.partition).offset < at.end for at in own_ends)
            return is_live and (is_before_end or each.worker.pipe.rebuild is not None)

        behind = list(self._active.values())  # all at first, since a position beyond the end is a loss
        while behind:
            self._round(behind, 0)
            if time.monotonic() >= self._refresh_at:
                self._refresh()
            behind = list(filter(is_behind, self._active.values()))

    def follow(self) -> None:
        """Runs until `stop` is called or the store closes."""
        backoff = Backoff(0.2, 5.0)
        while not (self._stopping.is_set() or self._context.closed):
            try:
                if time.monotonic() >= self._refresh_at:
                    self._refresh()
                    self._sources.arm()
                now = time.monotonic()
                live = [each for each in self._active.values() if each.worker.pipe.state == "running"]
                until = min([self._refresh_at, *(each.due_at for each in live if each.due_at > now)])
                if ready := [each for each in live if each.due_at <= now]:
                    self._round(ready, until - now)
                else:
                    self._stopping.wait(until - now)
                backoff.reset()
            except Exception as error:
                if not self._context.closed:
                    log.warning("cannot run pipes: %s", error, exc_info=not isinstance(error, JjqError))
                    self._refresh_at, self._is_stale = 0.0, True
                    self._stopping.wait(backoff.next())

    def stop(self) -> None:
        self._stopping.set()
        self._sources.close()
        if (waiting := self._read) is not None:
            waiting.stop()

    def _refresh(self) -> None:
        """One statement, unless something has changed."""
        active, pipes = {}, self._catalog.all()
        for pipe in pipes:
            if pipe.rebuild and all(each.id != pipe.rebuild.pipe_id for each in pipes):  # deleted by an older version
                rebuild.cancel(self._context, pipe)
                continue
            if pipe.state != "running" or not self._owns(pipe):
                continue
            each = self._active.get(pipe.id)
            if each is None or each.worker.pipe.revision != pipe.revision or pipe.partitions is None:
                worker = Worker(self._context, pipe, self._registry_wait_s)
                try:
                    each = _Active(self._context, worker)
                except TopicDeleted:
                    try:
                        worker.move({}, f"the source {pipe.settings.source!r} was deleted")
                    except Overtaken:  # a correction has moved the pipe to another topic
                        self._refresh()
                        return
                    continue
            partitions = list(range(pipe.partitions or 1))
            self._is_stale |= each.partitions != partitions
            each.worker.pipe, each.partitions, active[pipe.id] = pipe, partitions, each
        if self._is_stale and active:
            progress = self._catalog.progress()
            for key, each in active.items():
                each.worker.progress = progress.get(key, {})
        self._active, self._is_stale, self._refresh_at = active, False, time.monotonic() + _REFRESH_S

    def _round(self, ready: Sequence[_Active], seconds: float) -> None:
        with WaitingRead(self._context, seconds) as self._read:
            parts = iter(self._read.parts([one for each in ready for one in each.wanted()], _READ_BYTES))
        for each in ready:
            own = list(itertools.islice(parts, len(each.partitions)))
            if (each.worker.pipe.rebuild or any(part.has_news() for part in own)) and not self._stopping.is_set():
                try:
                    with self.measured(each.worker.pipe), draining():
                        self._advance(each, own)
                except Overtaken:
                    self._refresh_at, self._is_stale = 0.0, True

    def _advance(self, active: _Active, parts: list[Part]) -> None:
        worker, began = active.worker, time.monotonic()
        try:
            is_caught_up = _decode(self._context, active, parts)
            if is_caught_up and worker.pipe.rebuild and worker.pipe.state == "running":
                rebuild.finish(self._context, worker.pipe)
                self._refresh_at, self._is_stale = 0.0, True
        except Overtaken:
            raise
        except SchemaPending:
            active.due_at = time.monotonic() + _REGISTRY_WAIT_S
        except Exception as error:  # noqa: BLE001 - one pipe's failure must not end the others
            self._context.check_open(write=True)
            self._fail(active, [part for part in parts if part.has_news()] or parts, error)
        else:
            rest = min(max(_REST_FACTOR * (time.monotonic() - began), _MIN_REST_S), _MAX_REST_S)
            active.due_at = time.monotonic() + rest if is_caught_up else 0.0
            active.backoff.reset()
        if worker.pipe.problem is not None:
            log.warning("%s has stopped: %s", _label(worker.pipe), worker.pipe.problem)

    def _fail(self, active: _Active, parts: list[Part], error: Exception) -> None:
        """Stops the pipe if trying again cannot help, and otherwise delays it."""
        worker, reason = active.worker, reason_of(error)
        active.failed, active.due_at = True, time.monotonic() + active.backoff.next()
        before = {part.wanted.partition: worker.at(part.wanted.partition) for part in parts}
        if isinstance(error, TopicDeleted) and self._context.catalog.topic_by_id(worker.pipe.source_id) is None:
            self._refresh_at = 0.0  # which stops the pipe
        elif isinstance(error, (InvalidArgument, TopicDeleted, TopicInUse)) and not isinstance(error, MissingExtra):
            worker.move(before, reason)
        elif any(each.delay != reason for each in before.values()):
            log.warning("%s is delayed: %s", _label(worker.pipe), reason, exc_info=not isinstance(error, JjqError))
            worker.move({partition: each._replace(delay=reason) for partition, each in before.items()})


def _label(pipe: PipeRow) -> str:
    return f"{'the rebuild of pipe' if pipe.rebuild else 'pipe'} {pipe.visible_name!r}"


def _decode(context: Context, active: _Active, parts: list[Part]) -> bool:
    """Commits the parts' records, or handles their losses. Returns whether it has reached their ends."""
    worker, earlier_ends = active.worker, None
    is_one_moment = parts[0].reader.is_remote and not any(part.is_live for part in parts)
    if len(parts) > 1 and (active.shares or (worker.pipe.is_keyed and not is_one_moment)):
        # A second read is needed for two reasons. Unless the partitions were read at one moment, the first read can
        # include a newer record and miss an older one that arrived in a partition it had already read. The first read
        # also gives every partition the same byte limit, which is too small for a busy partition with a backlog.
        earlier_ends = {part.wanted.partition: part.offsets.end for part in parts}
        parts = read(active.wanted(), wait=Wait(time.monotonic(), is_last=True))
    parts = [part for part in parts if part.has_news()]
    if worker.pipe.is_keyed:
        source = context.catalog.topic_by_id(worker.pipe.source_id)
        if source is None or source.partitions != len(active.partitions):
            raise Overtaken  # a new partition may have earlier records
    batches, ends, losses = _read_records(parts)
    if losses:
        _handle_losses(worker, losses)
        return False
    unfinished = [each.wanted.partition for each in parts if ends[each.wanted.partition][0] < each.offsets.end]
    if not batches:
        worker.move({p: worker.at(p)._replace(offset=at[0], lineage=at[1], delay=None) for p, at in ends.items()})
        return not unfinished
    batch = Batch(pa.concat_batches(batches), ends)
    if len(active.partitions) > 1:
        batch = merged(batch, unfinished, earlier_ends)
        active.shares = counts(batch.records) if unfinished else Counter()
    worker.write(batch)
    return not unfinished


def _read_records(parts: list[Part]) -> tuple[list[pa.RecordBatch], dict[int, Place], dict[Part, Loss]]:
    """The parts' records, the positions after them, and the losses of the others."""
    batches: list[pa.RecordBatch] = []
    ends: dict[int, Place] = {}
    losses: dict[Part, Loss] = {}
    for part, found in zip(parts, batches_of(parts, METADATA), strict=True):
        if isinstance(found, JjqError):
            raise found
        if isinstance(found, Loss):
            losses[part] = found
            continue
        size = 0
        for batch in found:
            batches.append(batch)
            if (size := size + batch.nbytes) >= part.max_bytes:
                break
        ends[part.wanted.partition] = part.position, part.offsets.lineage
    return batches, ends, losses


def _handle_losses(worker: Worker, losses: dict[Part, Loss]) -> None:
    after, problems = {}, []
    for part, loss in losses.items():
        partition = part.wanted.partition
        before = worker.at(partition)._replace(delay=None)
        if before.blocked == MAY_SKIP or (worker.pipe.rebuild and worker.pipe.rebuild.accepts_loss):
            after[partition] = before._replace(offset=loss.error.earliest, lineage=part.offsets.lineage, blocked=0)
        else:
            after[partition] = before._replace(blocked=BLOCKED)
            problems.append(loss.error.message)
    more = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
    skipped = [partition for partition, at in after.items() if not at.blocked]
    worker.move(after, f"the source has lost records: {problems[0]}{more}" if problems else None, skipped)
