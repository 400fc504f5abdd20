"""Appends, syncs and rolls for several partitions, which share their rounds of syncs."""

import contextlib
import copy
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from jjq.base.clock import now_us
from jjq.directory.log import rounds
from jjq.directory.log.active import ActiveFile
from jjq.directory.log.partition import EncodedRequests, PartitionLog
from jjq.directory.log.rolling import Partition
from jjq.errors import JjqError
from jjq.format.requests import MorePartitions, Request, TopicAppend
from jjq.storage.group_commit import GroupCommit
from jjq.system import descriptors, files


def run_locked[Log: Partition, Result](
    steps: Mapping[Log, rounds.Steps[Result]], operation: str
) -> tuple[dict[Log, Result], dict[Log, JjqError]]:
    """`rounds.run_together`, with errors that name the operation and the partition."""
    results, failures = rounds.run_together(steps)
    return results, {log: _translate_error(failures[log], operation, log) for log in steps if log in failures}


def _translate_error(error: rounds.Failure, operation: str, log: Partition) -> JjqError:
    if isinstance(error, JjqError):
        return error
    store_error = files.to_store_error(error, operation, log.directory)
    store_error.__cause__ = error
    return store_error


def lock_and_run[Log: Partition, Result](
    logs: Sequence[Log], steps: Callable[[Log], rounds.Steps[Result]], operation: str
) -> tuple[dict[Log, Result], dict[Log, JjqError]]:
    """Lock partitions and run `steps(log)` for each, sharing their syncs. Returns the results and errors by partition.

    `logs` must be in ascending order. They are locked in groups, to limit the number of open files. `operation` names
    the work in error messages.
    """
    results: dict[Log, Result] = {}
    failures: dict[Log, JjqError] = {}

    def run_group(group: Sequence[Log], lock_errors: Mapping[Partition, JjqError]) -> None:
        group_results, group_failures = run_locked(
            {log: steps(log) for log in group if log not in lock_errors}, operation
        )
        results.update(group_results)
        failures.update(group_failures | {log: lock_errors[log] for log in group if log in lock_errors})

    descriptors.run_in_groups(
        logs, lambda group: group[0].run_with_locks(group[1:], {}, lambda errors: run_group(group, errors))
    )
    return results, failures


@dataclass(eq=False, slots=True)
class _WidePush:
    """One caller's requests by partition. It has the fields that `GroupCommit` needs."""

    requests_by_log: Mapping[PartitionLog, list[Request]]
    partition_count: int
    size: int
    offset: int = -1
    error: BaseException | None = None

    def fail(self, error: BaseException) -> None:
        """Set the push's error. An unknown outcome takes precedence, because the caller must not repeat that write."""
        if self.error is None or getattr(error, "outcome", None) == "unknown":
            self.error = error

    def fail_partition(self, log: PartitionLog, error: JjqError) -> None:
        error_copy = copy.copy(error)  # each thread needs its own traceback
        error_copy.__cause__ = error.__cause__
        self.fail(error_copy)
        for request in self.requests_by_log[log]:
            request.error = error_copy


class WideAppends:
    """Appends to several partitions of one topic. Threads that push at the same time share one write."""

    def __init__(self) -> None:
        self._groups: GroupCommit[_WidePush] = GroupCommit(threading.Lock())

    def append(self, requests_by_log: Mapping[PartitionLog, list[Request]], partition_count: int) -> None:
        """Append requests to several partitions, sharing the write with other threads; see `Appender.append`."""
        requests = [*log_requests for log_requests in requests_by_log.values()]
        for request in requests:
            # Turn off each request's check for added partitions, because the push checks that once.
            request.partition_count = 0
        push = _WidePush(requests_by_log, partition_count, sum(request.size for request in requests))
        try:
            self._groups.submit(push, _write)
        except JjqError as error:
            if error is not push.error:  # the writing thread was interrupted, so any request may have been written
                for request in requests:
                    request.error = error if request.offset < 0 else None
            raise


def _write(pushes: list[_WidePush]) -> None:
    logs = sorted({*push.requests_by_log for push in pushes}, key=lambda log: log.partition)
    descriptors.run_in_groups(logs, lambda group: _GroupWrite(pushes, group).lock_and_write())
    for push in pushes:
        if push.error is None:
            push.offset = 0


def append_to_unlocked(
    writes: Sequence[TopicAppend], open_logs: Mapping[tuple[str, int], PartitionLog]
) -> set[TopicAppend]:
    """Append to several topics with one shared round of syncs, and return the writes that were handled.

    A write is skipped unless its topic syncs every append and all of its partitions are open and unlocked. No lock is
    awaited, so a busy topic never blocks the writers of another. An interrupt could leak a lock, so only producers' and
    brokers' threads may call this function.
    """
    pushes = dict[TopicAppend, _WidePush]()
    finished_writes = set[TopicAppend]()
    for write in writes:
        requests_by_log: dict[PartitionLog, list[Request]] = {}
        for partition, request in write.requests:
            if (log := open_logs.get((write.topic_id, partition))) is None:
                break
            requests_by_log.setdefault(log, []).append(request)
        else:
            pushes[write] = _WidePush(requests_by_log, write.partition_count, 0)

    def write_group(logs: Sequence[PartitionLog]) -> None:
        locked_pushes = {}
        members = set(logs)
        with contextlib.ExitStack() as locks:
            for write, push in pushes.items():
                with contextlib.ExitStack() as push_locks:
                    if all(log in members and log.try_lock_for_sync(push_locks) for log in push.requests_by_log):
                        locks.push(push_locks.pop_all())
                        locked_pushes[write] = push
            if locked_pushes:
                locked_logs = [*push.requests_by_log for push in locked_pushes.values()]
                _GroupWrite([*locked_pushes.values()], locked_logs).write_locked()
        finished_writes.update(locked_pushes)
        for write, push in locked_pushes.items():
            with write.recording_error():
                if push.error is not None:
                    raise push.error

    descriptors.run_in_groups([*push.requests_by_log for push in pushes.values()], write_group)
    return finished_writes


class _GroupWrite:
    """A write to partitions that can be open at once. A push begins no further partition once one has failed."""

    def __init__(self, pushes: Sequence[_WidePush], logs: Sequence[PartitionLog]) -> None:
        self._pushes = [push for push in pushes if push.error is None]
        self._logs = logs
        self._encodings: dict[PartitionLog, EncodedRequests] = {}
        self._failures: dict[Partition, JjqError] = {}
        for log in logs:
            if requests := [*push.requests_by_log.get(log, ()) for push in self._pushes]:
                try:
                    self._encodings[log] = log.encode(requests)
                except JjqError as error:
                    self._failures[log] = error

    def lock_and_write(self) -> None:
        if logs := list(self._encodings):
            logs[0].run_with_locks(logs[1:], self._failures, lambda _: self.write_locked())
        else:
            self.write_locked()

    def write_locked(self) -> None:
        """Prepare each locked partition's active file, then append to all of them with shared syncs."""
        now = now_us()
        steps = {log: log.writable_file_steps(now) for log in self._encodings if log not in self._failures}
        active_files, failures = run_locked(steps, "append to")
        self._failures.update(failures.items())
        _, errors = run_locked(
            {log: self._append_steps(log, active_files.get(log), now) for log in self._logs}, "append to"
        )
        # `_append_steps` records its own errors in the pushes, so any error here came from a signal handler.
        for error in errors.values():
            raise error

    def _append_steps(self, log: PartitionLog, active: ActiveFile | None, now: int) -> rounds.Steps[None]:
        """Append all pushes' requests for one partition, and record any error in the affected pushes.

        `active` is None if the partition could not be prepared for writing.
        """
        pushes = []
        for push in (push for push in self._pushes if push.error is None and log in push.requests_by_log):
            if active is None:
                push.fail_partition(log, self._failures[log])
            elif log.has_more_partitions_locked(push.partition_count):
                push.error = MorePartitions()
            else:
                # Once part of a push is written, it no longer checks whether the topic has gained partitions.
                push.partition_count = 0
                pushes.append(push)
        if active is None or not pushes:
            return
        try:
            requests = [*push.requests_by_log[log] for push in pushes]
            yield from log.append_steps(requests, self._encodings[log], active, now)
        except (OSError, JjqError) as error:
            for push in pushes:
                push.fail_partition(log, _translate_error(error, "append to", log))
            return
        log.schedule_sync()
        for push in pushes:
            for request in push.requests_by_log[log]:
                if request.error is not None:
                    push.fail(request.error)
