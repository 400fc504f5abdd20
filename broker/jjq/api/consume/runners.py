"""Calls the handler of `Channel.run` in threads, and that of `Channel.arun` in tasks, until the worker is stopped."""

import contextlib
import contextvars
import decimal
import functools
import inspect
import math
import queue
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any
lazy import asyncio

from jjq.api.consume.stop_signals import forward_stop_signals
from jjq.api.consume.worker import ACK, RELEASE, ChannelWorker, Job, Settlement, WorkerSettings, log, requeue
from jjq.base.awaiting import in_thread
from jjq.base.clock import monotonic
from jjq.errors import InvalidArgument

type Handler = Callable[[Any], object]

_POLL_S = 0.1  # between checks of a `stop` event or a time limit
_GRACE_POLL_S = 0.01
_CANCEL_S = 2.0  # for cancelled handlers to clean up
_CUT_SHORT = requeue(delay_s=0.0, reason="its worker stopped")


class _Runner:
    """The stop signals, grace period and job context that both runners use. `wake` ends the runner's wait."""

    def __init__(self, handler: Handler, settings: WorkerSettings, wake: Callable[[], object]) -> None:
        self._handler = handler
        self._settings = settings
        self._wake = wake
        if settings.stop is None and settings.time_limit_s is None:
            # Python runs signal handlers only in the main thread. If the OS delivers a stop signal such as SIGINT
            # to another thread, the main thread handles it only after waking up, so it must still poll.
            self._poll_s = 1.0
        else:
            self._poll_s = _POLL_S
        self._grace_until = math.inf
        self._was_interrupted = False
        self._context = contextvars.copy_context()
        self._decimal_context = decimal.getcontext().copy()

    def _job_context(self) -> contextvars.Context:
        """A copy of the caller's context. Programs change `decimal`'s settings in place, so those are copied too."""
        context = self._context.copy()
        context.run(decimal.setcontext, self._decimal_context.copy())
        return context

    def _on_stop_signal(self, worker: ChannelWorker, signal_number: int) -> None:
        """Asks the worker to stop. A second Ctrl-C ends the grace period.

        It runs in a signal handler, so it takes no lock.
        """
        if signal_number == signal.SIGINT:
            if self._was_interrupted:
                self._grace_until = 0.0
            self._was_interrupted = True
        worker.is_stopping = True
        self._wake()

    def _grace_pauses(self, worker: ChannelWorker) -> Iterator[float]:
        """Stops the worker, and yields pauses while its jobs may still finish."""
        worker.stop()
        if self._settings.grace_s is not None:
            self._grace_until = min(self._grace_until, monotonic() + self._settings.grace_s)
        while worker.is_busy and monotonic() < self._grace_until:
            yield _GRACE_POLL_S


class ThreadRunner(_Runner):
    def __init__(self, channel: Any, handler: Handler, settings: WorkerSettings) -> None:
        self._events: queue.SimpleQueue[None] = queue.SimpleQueue()  # safe in a signal handler
        super().__init__(handler, settings, lambda: self._events.put(None))
        self._worker = ChannelWorker(channel, settings, on_change=self._wake_if_stopping)

    def _wake_if_stopping(self) -> None:
        if self._worker.is_stopping:
            self._wake()

    def run(self) -> None:
        worker = self._worker
        with forward_stop_signals(functools.partial(self._on_stop_signal, worker)):
            worker.start()
            try:
                thread_count = 0
                while not worker.must_stop:
                    if self._settings.time_limit_s is not None:
                        worker.replace_overdue(self._settings.time_limit_s)
                    while thread_count < worker.capacity:
                        threading.Thread(target=self._work, name="jjq-worker", daemon=True).start()
                        thread_count += 1
                    with contextlib.suppress(queue.Empty):
                        self._events.get(timeout=self._poll_s)
            finally:
                try:
                    for pause in self._grace_pauses(worker):
                        time.sleep(pause)
                finally:
                    worker.end()
        if worker.error is not None:
            raise worker.error

    def _work(self) -> None:
        worker = self._worker
        while (job := worker.take(wait=True)) is not None:
            settlement = ACK
            try:
                result = self._job_context().run(self._handler, job.delivery)
                if inspect.iscoroutine(result):
                    result.close()
                    settlement = RELEASE
                    worker.fail(InvalidArgument("the handler is a coroutine function; use `await channel.arun(...)`"))
            except BaseException as error:  # noqa: BLE001 - logged, and raised by `run` unless it is an Exception
                settlement = worker.handle_failure(job, error)
            worker.finish(job, settlement)


class TaskRunner(_Runner):
    def __init__(self, channel: Any, handler: Handler, settings: WorkerSettings) -> None:
        self._loop = asyncio.get_running_loop()
        self._stopping = asyncio.Event()
        super().__init__(handler, settings, self._dispatch_soon)
        self._worker = ChannelWorker(channel, settings, self._wake)
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        worker = self._worker
        with forward_stop_signals(functools.partial(self._on_stop_signal, worker)):
            worker.start()
            try:
                while not worker.must_stop:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(self._poll_s):
                            await self._stopping.wait()
            finally:
                # Stop the worker here, or another job could start before the shutdown task runs.
                worker.stop()
                await _despite_cancellation(self._loop.create_task(self._shut_down()))
        if worker.error is not None:
            raise worker.error

    async def _shut_down(self) -> None:
        try:
            for pause in self._grace_pauses(self._worker):
                await asyncio.sleep(pause)
        finally:
            await self._end()

    async def _end(self) -> None:
        """Cancels the handlers that are still running, and waits for the worker's last requests."""
        try:
            for task in self._tasks:
                task.cancel()
            if self._tasks:
                await asyncio.wait(self._tasks, timeout=_CANCEL_S)
        finally:
            await in_thread(self._worker.end)

    def _dispatch_soon(self) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._dispatch)

    def _dispatch(self) -> None:
        """Creates a task for each job that can start, and wakes `run` if the worker must stop."""
        for _ in range(self._worker.demand() - len(self._tasks)):
            task = self._loop.create_task(self._take_job(), context=self._job_context())
            self._tasks.add(task)
            task.add_done_callback(self._on_task_done)
        if self._worker.must_stop:
            self._stopping.set()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._dispatch()

    async def _take_job(self) -> None:
        """Runs the next job, if one can start.

        The task takes its own job, because a lease can end while the loop is blocked before the task's first step.
        """
        job = self._worker.take(wait=False)
        if job is not None:
            settlement = await self._work(job)
            self._worker.finish(job, settlement)

    async def _work(self, job: Job) -> Settlement:
        limit = asyncio.timeout(self._settings.time_limit_s)
        try:
            async with limit:
                result = self._handler(job.delivery)
                if inspect.isawaitable(result):
                    await result
        except asyncio.CancelledError:
            log.warning("the handler was cancelled on %r", job.delivery)
            if self._worker.must_stop:
                return _CUT_SHORT
            return self._worker.retry(job, "its handler was cancelled")
        except BaseException as error:  # noqa: BLE001 - logged, and raised by `run` unless it is an Exception
            if limit.expired():
                error.add_note(f"The job exceeded its time_limit of {self._settings.time_limit_s:g} s.")
            return self._worker.handle_failure(job, error)
        return ACK


async def _despite_cancellation(task: asyncio.Task[None]) -> None:
    """Waits for a task to end, and then raises any cancellation that the caller got meanwhile."""
    anyio = sys.modules.get("anyio")
    cancellation = None
    # AnyIO would repeat its cancellation in every iteration of the loop, which takes a whole core.
    shield = contextlib.nullcontext() if anyio is None else anyio.CancelScope(shield=True)
    with shield:
        while not task.done():
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError as error:
                cancellation = error
    task.result()
    if cancellation is not None:
        raise cancellation
