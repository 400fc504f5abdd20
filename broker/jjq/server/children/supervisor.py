"""Starts, restarts and stops a broker's children, and hands duties over to them.

The broker gives up a duty only once a child has confirmed it, so work goes on if no child can start. It does not take the
duty back while it restarts a child, because whatever killed that one might kill the broker too.
"""

import contextlib
import logging
import os
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from jjq.base import activity
from jjq.base.backoff import Backoff
from jjq.server.children.messages import STOP_S, ChildSetup, DutyAssignment
from jjq.server.children.placement import Placement
from jjq.server.children.process import ChildProcess
from jjq.server.operations.internals import BackgroundWork
from jjq.server.settings import ServerSettings

log = logging.getLogger("jjq.server")

TICK_S = 1.0
HUNG_TICKS = 120  # ticks rather than seconds, so that a pause of the whole machine does not count
_STABLE_S = 60.0  # a child that has lived this long is restarted without the delay of earlier failures
_DEFAULT_LIMIT = 4
_CHILDREN_CACHE_SHARE = 0.5  # for all children together; the broker keeps the rest


def child_limit(settings: ServerSettings) -> int:
    """Return the largest number of children. By default, a machine with one core has none."""
    if settings.child_processes is not None:
        return settings.child_processes
    cores = os.process_cpu_count() or 1
    return min(cores, _DEFAULT_LIMIT) if cores > 1 else 0


class _SupervisedChild:
    """One child across its restarts."""

    def __init__(self, setup: ChildSetup) -> None:
        self.confirmed_duties: Sequence[str] = ()  # the duties that the broker leaves to it
        self.process: ChildProcess | None = None
        self._setup = setup
        self._backoff = Backoff(0.5, 30.0)
        self._start_at = 0.0

    def supervise(self, assignment: DutyAssignment) -> Mapping[str, float]:
        """Keep the child running with an assignment. Return the time that its duties have taken since the last call."""
        if self.process is not None and (self.process.has_ended() or self.process.unanswered_calls > HUNG_TICKS):
            self._discard(self.process)
        if self.process is None and time.monotonic() >= self._start_at:
            self._start()
        if self.process is None:
            return {}
        is_new = not self.process.has_reported
        report = self.process.exchange(assignment)
        if report is None:
            return {}
        if is_new or report.duties != self.confirmed_duties:
            fields = {"child": self.process.pid, "duties": report.duties}
            log.info("a child process has taken over work", extra={"fields": fields})
        self.confirmed_duties = report.duties
        return report.seconds

    def _start(self) -> None:
        self._start_at = time.monotonic()
        try:
            self.process = ChildProcess(self._setup)
        except (OSError, RuntimeError) as error:
            log.warning("cannot start a child process, so the broker does its work for now: %s", error)
            self.confirmed_duties = ()
            self._delay_restart()

    def _discard(self, process: ChildProcess) -> None:
        event = "has ended" if process.has_ended() else "does not answer"
        self.process = None
        fields = {"child": process.pid, "status": process.end(0)}
        log.warning("a child process %s, and will be restarted", event, extra={"fields": fields})
        if not process.has_reported:
            self.confirmed_duties = ()
        self._delay_restart()

    def _delay_restart(self) -> None:
        activity.CHILDREN.add(errors=1)
        now = time.monotonic()
        if now - self._start_at > _STABLE_S:
            self._backoff.reset()
        self._start_at = now + self._backoff.next()


class _Supervisor:
    def __init__(self, work: BackgroundWork, setup: ChildSetup, limit: int) -> None:
        self._work = work
        self._setup = setup
        self._placement = Placement(limit)
        self._children: dict[int, _SupervisedChild] = {}

    def run(self, stopping: threading.Event) -> None:
        try:
            while not stopping.wait(TICK_S):
                self._tick()
        except Exception:
            log.exception("cannot supervise child processes, so the broker does their work from now on")
            self._work.runs_here = lambda duty: True
        finally:
            self._stop(list(self._children))
            self._work.set_cache_share(1.0)

    def _tick(self) -> None:
        """Send each child its duties, stop the children that have none, and place the duties by their new loads."""
        placement = self._placement.duties_by_child()
        share = self._work.pipe_share()
        seconds = defaultdict(float, self._work.take_seconds())
        self._work.set_cache_share(1 - _CHILDREN_CACHE_SHARE if placement else 1.0)
        for number, duties in placement.items():
            if number not in self._children:
                self._children[number] = _SupervisedChild(self._setup)
            assignment = DutyAssignment(duties, share.broker_id, share.runners, _CHILDREN_CACHE_SHARE / len(placement))
            child_seconds = self._children[number].supervise(assignment)
            for duty, amount in child_seconds.items():
                seconds[duty] += amount
        delegated_duties = {*self._children[number].confirmed_duties for number in placement}
        self._work.runs_here = lambda duty: duty not in delegated_duties
        self._stop([number for number in self._children if number not in placement])
        self._placement.advance(TICK_S, seconds)

    def _stop(self, numbers: Sequence[int]) -> None:
        children = [self._children.pop(number) for number in numbers]
        processes = [child.process for child in children if child.process is not None]
        for process in processes:
            process.ask_to_stop()
        deadline = time.monotonic() + STOP_S
        for process in processes:
            process.end(max(0.0, deadline - time.monotonic()))
            log.info("a child process is no longer needed", extra={"fields": {"child": process.pid}})


@contextlib.contextmanager
def supervise_children(work: BackgroundWork, settings: ServerSettings) -> Iterator[None]:
    """Move the busy duties of `work` to children until the block ends."""
    limit = child_limit(settings)
    if not limit:
        yield
        return
    setup = ChildSetup(
        store=str(settings.store) if settings.is_shared else settings.location,
        auto_create=settings.auto_create,
        default_partitions=settings.default_partitions,
        hot_bytes=settings.hot_bytes,
        maintenance=settings.maintenance,
        pipes=settings.pipes,
        log_level=settings.log_level,
    )
    stopping = threading.Event()
    supervisor = _Supervisor(work, setup, limit)
    thread = threading.Thread(target=supervisor.run, args=(stopping,), name="jjq-supervisor", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()
