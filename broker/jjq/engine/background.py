"""A broker's pipes and maintenance as named duties, which it can divide among its processes."""

import contextlib
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Self

from jjq.catalog.pipes import PipeRow
from jjq.engine.maintenance.scheduler import MaintenanceScheduler
from jjq.engine.pipes.runner import PipeRunner
from jjq.storage.cluster import PipeShare
from jjq.storage.context import Context

MAINTENANCE = "maintenance"
LONG_STEP_S = 30.0
_STOP_S = 10.0


@dataclass(eq=False)
class _RunningStep:
    """A pipe's batch or a pass of maintenance that is in progress."""

    duty: str
    counted_until: float
    counted_s: float = 0.0


def _duty_of(pipe: PipeRow) -> str:
    """Returns the name of a pipe's duty. A rebuild shares the duty of its pipe, which it must catch up with."""
    return f"pipe {pipe.visible_name}"


class BackgroundWork:
    """Runs duties in threads of this process for the length of a `with` block, and measures what each costs.

    `runs_here` selects them, and is asked again before each pass of maintenance, and every second for the pipes. Two
    processes can safely run the same duty.
    """

    def __init__(self, context: Context, *, pipes: bool) -> None:
        self.runs_here: Callable[[str], bool] = lambda duty: True
        # In a broker's child process, this is the broker's share of the pipes.
        self.inherited_share: PipeShare | None = None
        self._context = context
        self._runs_pipes = pipes and not context.read_only
        self._runner: PipeRunner | None = None
        self._mutex = threading.Lock()
        self._seconds_by_duty = defaultdict[str, float](float)
        self._steps: set[_RunningStep] = set()

    def __enter__(self) -> Self:
        scheduler = self._context.scheduler
        if isinstance(scheduler, MaintenanceScheduler):
            scheduler.is_delegated = lambda: not self.runs_here(MAINTENANCE)
            # Measure elapsed time, because this thread's CPU time omits the other threads of maintenance.
            scheduler.measure_run = lambda: self._measure_duty(MAINTENANCE, time.monotonic)
        if self._runs_pipes:
            self._runner = PipeRunner(self._context, self._owns)
            self._runner.measure_batch = lambda pipe: self._measure_duty(_duty_of(pipe), time.thread_time)
            self._thread = threading.Thread(target=self._runner.run_until_stopped, name="jjq-pipes", daemon=True)
            self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._runner is not None:
            self._runner.stop()
            self._thread.join(_STOP_S)

    def set_cache_share(self, share: float) -> None:
        """Limits this process to a fraction of the cache's budgets, which a broker shares with its children."""
        self._context.hot.set_share(share)

    def pipe_share(self) -> PipeShare:
        """Returns the broker's part of its cluster's pipes."""
        if self.inherited_share is not None:
            return self.inherited_share
        if self._context.cluster is None:
            return PipeShare()
        return self._context.cluster.pipe_share()

    def take_seconds(self) -> dict[str, float]:
        """Returns the time that each duty has taken since the last call.

        A long step is counted while it still runs. Otherwise its process would look idle and be stopped.
        """
        now = time.monotonic()
        with self._mutex:
            for step in self._steps:
                uncounted_s = now - step.counted_until
                if uncounted_s > LONG_STEP_S:
                    self._seconds_by_duty[step.duty] += uncounted_s
                    step.counted_s += uncounted_s
                    step.counted_until = now
            seconds_by_duty = dict(self._seconds_by_duty)
            self._seconds_by_duty.clear()
        return seconds_by_duty

    def has_failed(self) -> bool:
        """Whether an unexpected error has ended maintenance. The runner of the pipes survives its errors."""
        scheduler = self._context.scheduler
        return isinstance(scheduler, MaintenanceScheduler) and not scheduler.is_alive()

    def _owns(self, pipe: PipeRow) -> bool:
        return self.runs_here(_duty_of(pipe)) and self.pipe_share().includes(f"{pipe.source_id} 0")

    @contextlib.contextmanager
    def _measure_duty(self, duty: str, clock: Callable[[], float]) -> Iterator[None]:
        """Adds the duration of the `with` block to a duty's total, unless the block raises, as in an outage."""
        step = _RunningStep(duty, time.monotonic())
        started_at = clock()
        with self._mutex:
            self._steps.add(step)
        try:
            yield
        finally:
            with self._mutex:
                self._steps.remove(step)
        with self._mutex:
            uncounted_s = clock() - started_at - step.counted_s
            self._seconds_by_duty[duty] += max(0.0, uncounted_s)
