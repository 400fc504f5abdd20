"""Appends, syncs and rolls for several partitions of a topic, which share their rounds of syncs."""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

from jjq.base.clock import now_us
from jjq.directory.log import rounds
from jjq.directory.log.active import ActiveFile
from jjq.directory.log.partition import PartitionLog
from jjq.directory.log.rolling import Partition
from jjq.errors import JjqError
from jjq.format.requests import MorePartitions, Request
from jjq.storage.group_commit import GroupCommit
from jjq.system import descriptors, files

Log = TypeVar("Log", bound=Partition)
Result = TypeVar("Result")


def run_locked(
    steps: Mapping[Log, rounds.Steps[Result]], operation: str
) -> tuple[dict[Log, Result], dict[Log, JjqError]]:
    """`rounds.run_together`, with errors that name the operation and the partition."""
    results, failures = rounds.run_together(steps)
    return results, {log: _translated(failures[log], operation, log) for log in steps if log in failures}


def _translated(error: rounds.Failure, operation: str, log: Partition) -> JjqError:
    if isinstance(error, JjqError):
        return error
    found = files.translate(error, operation, log.directory)
    found.__cause__ = error
    return found


def lock_and_run(
    logs: Sequence[Log], steps: Callable[[Log], rounds.Steps[Result]], operation: str
) -> tuple[dict[Log, Result], dict[Log, JjqError]]:
    """Lock partitions, which must be in ascending order, and run the steps of each."""
    results: dict[Log, Result] = {}
    failures: dict[Log, JjqError] = {}

    def run(group: Sequence[Log], unlocked: Mapping[Partition, JjqError]) -> None:
        done, failed = run_locked({log: steps(log) for log in group if log not in unlocked}, operation)
        results.update(done)
        failures.update(failed | {log: unlocked[log] for log in group if log in unlocked})

    descriptors.in_groups(logs, lambda group: group[0].hold(group[1:], {}, lambda unlocked: run(group, unlocked)))
    return results, failures


@dataclass(eq=False, slots=True)
class _Push:
    """One caller's requests by partition. It has the fields that `GroupCommit` needs."""

    parts: Mapping[PartitionLog, list[Request]]
    partition_count: int
    size: int
    offset: int = -1
    error: BaseException | None = None

    def fail(self, error: BaseException) -> None:
        """An unknown outcome takes precedence, because the caller must not repeat that part."""
        if self.error is None or getattr(error, "outcome", None) == "unknown":
            self.error = error


class WideAppends:
    """Appends to several partitions of one topic. Threads that push at the same time share one write."""

    def __init__(self) -> None:
        self._groups: GroupCommit[_Push] = GroupCommit(threading.Lock())

    def append(self, parts: Mapping[PartitionLog, list[Request]], partition_count: int) -> None:
        """See `Appender.append`."""
        requests = [each for part in parts.values() for each in part]
        for each in requests:
            each.partition_count = 0  # it is checked once for the push
        push = _Push(parts, partition_count, sum(each.size for each in requests))
        try:
            self._groups.submit(push, _write)
        except JjqError as error:
            if error is not push.error:  # the writing thread was interrupted, so any part may have been written
                for each in requests:
                    each.error = error if each.offset < 0 else None
            raise


def _write(pushes: list[_Push]) -> None:
    logs = sorted({log for push in pushes for log in push.parts}, key=lambda log: log.partition)
    descriptors.in_groups(logs, lambda group: _write_group(pushes, group))
    for push in pushes:
        if push.error is None:
            push.offset = 0


def _write_group(pushes: Sequence[_Push], logs: Sequence[PartitionLog]) -> None:
    """Write to partitions that can be open at once. A push begins no further partition once one has failed."""
    pushes = [push for push in pushes if push.error is None]
    encodings, failures = {}, dict[Partition, JjqError]()
    for log in logs:
        if requests := [each for push in pushes for each in push.parts.get(log, ())]:
            try:
                encodings[log] = log.encode(requests)
            except JjqError as error:
                failures[log] = error

    def fail(push: _Push, log: PartitionLog, error: JjqError) -> None:
        own = copy.copy(error)  # each thread needs its own traceback
        own.__cause__ = error.__cause__
        push.fail(own)
        for each in push.parts[log]:
            each.error = own

    def append(log: PartitionLog, active: ActiveFile | None, now: int) -> rounds.Steps[None]:
        own = []
        for push in (push for push in pushes if push.error is None and log in push.parts):
            if active is None:
                fail(push, log, failures[log])
            elif log.has_more_partitions_locked(push.partition_count):
                push.error = MorePartitions()
            else:
                push.partition_count = 0  # a push that has started precedes any new partitions
                own.append(push)
        if active is None or not own:
            return
        try:
            yield from log.append_steps([each for push in own for each in push.parts[log]], encodings[log], active, now)
        except (OSError, JjqError) as error:
            for push in own:
                fail(push, log, _translated(error, "append to", log))
            return
        log.schedule_sync()
        for push in own:
            for each in push.parts[log]:
                if each.error is not None:
                    push.fail(each.error)

    def write(_: object) -> None:
        now = now_us()
        steps = {log: log.ready_steps(now) for log in encodings if log not in failures}
        ready, unready = run_locked(steps, "append to")
        failures.update(unready.items())
        _, unexpected = run_locked({log: append(log, ready.get(log), now) for log in logs}, "append to")
        for error in unexpected.values():  # from a signal handler
            raise error

    if held := list(encodings):
        held[0].hold(held[1:], failures, write)
    else:
        write(None)
