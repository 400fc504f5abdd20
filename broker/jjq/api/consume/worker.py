"""The deliveries of `Channel.run` and `Channel.arun`, from receiving to settling. `jjq.api.consume.runners` calls the handler.

One thread receives and another settles and touches, so each request carries all the work that arose during the last.
"""

import contextlib
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from jjq.api.consume.dead_letters import failure_reason
from jjq.base.backoff import Backoff
from jjq.base.clock import monotonic
from jjq.errors import BrokerUnavailable, DeliveryExpired, JjqError, StoreClosed, StoreError

log = logging.getLogger("jjq.worker")

_END_S = 1.0  # the least time that the last settlements get
_AHEAD_S = 0.05  # the jobs that are received in advance should start within this time
_STALE_S = 0.5  # those that have not started after this time go to other workers
_REPLY_S = 5.0  # after a slower receive, this consumer may have been declared dead
_SPARE_THREADS = 32  # these, or `concurrency` if that is more, can replace threads whose jobs are overdue
_LONGEST_DELAY_S = 600.0
_FLUSH_S = 3.0  # for the last requests, after the grace period


class Settlement(NamedTuple):
    """A call of a `Channel` method for some deliveries. Jobs with equal settlements share one request."""

    method: str
    arguments: tuple[Any, ...] = ()  # those after the deliveries


ACK = Settlement("ack_many")
RELEASE = Settlement("release_many")
_TOUCH = Settlement("touch_many")


def requeue(delay_s: float, reason: str) -> Settlement:
    return Settlement("requeue_many", (delay_s, reason))


class Flag(Protocol):
    """An event of `threading`, `asyncio` or `multiprocessing`."""

    def is_set(self) -> bool: ...


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    concurrency: int
    retry_delay_s: float
    time_limit_s: float | None
    grace_s: float | None
    stop: Flag | None


@dataclass(eq=False, slots=True)
class Job:
    """A delivery that the worker holds. Its times are from the monotonic clock."""

    delivery: Any
    received_at: float
    touched_at: float  # no later than the start of its ack timeout
    start_by: float  # after this, its lease may have ended, so it must be touched before it starts
    key: bytes | None  # only in an ordered channel
    started_at: float = math.inf


class ChannelWorker:
    """Receives jobs for a runner, keeps their leases alive and sends their results.

    It is thread-safe. `on_change` is called from any thread when jobs can start or the worker has failed.
    A *suspect* is a job on its last attempt, after an attempt that may have crashed its consumer.
    """

    def __init__(self, channel: Any, settings: WorkerSettings, on_change: Callable[[], object]) -> None:
        self._channel = channel
        self._settings = settings
        self._on_change = on_change
        self._mutex = threading.Lock()
        self._has_room = threading.Condition(self._mutex)
        self._has_jobs = threading.Condition(self._mutex)
        self._has_results = threading.Condition(self._mutex)
        self._waiting_jobs: deque[Job] = deque()
        self._running_jobs: set[Job] = set()
        self._overdue_jobs: set[Job] = set()  # the running jobs whose threads have exceeded `time_limit`
        self._jobs_by_key: dict[bytes, Job] = {}  # the running jobs by key
        self._blocked_jobs: list[Job] = []  # each waits for a running job that has its key but has lost its lease
        self.capacity = settings.concurrency  # the most running jobs, including overdue ones
        self._pending_settlements: dict[Settlement, list[Job]] = {}
        self._mean_job_s = math.inf  # the recent mean duration of a job
        self._is_retrying = False  # the last receive returned a redelivery
        self._suspect: Job | None = None  # nothing is received until it is settled, so a crash ends one last attempt
        self._is_settler_idle = False  # it has no timer, because there was nothing to touch
        self._is_ending = False
        self.is_stopping = False  # a signal handler may set it, without the mutex
        self.error: BaseException | None = None
        self._receiver = threading.Thread(
            target=self._run_guarded, args=(self._receive,), name="jjq-receive", daemon=True
        )
        self._settler = threading.Thread(target=self._run_guarded, args=(self._settle,), name="jjq-settle", daemon=True)

    def start(self) -> None:
        self._settler.start()
        self._receiver.start()

    @property
    def must_stop(self) -> bool:
        return self.is_stopping or (self._settings.stop is not None and self._settings.stop.is_set())

    @property
    def is_busy(self) -> bool:
        return bool(self._running_jobs)

    def demand(self) -> int:
        """The number of jobs that are running or can start now."""
        with self._mutex:
            ready_count = len(self._waiting_jobs) if self._can_start_locked() and not self.must_stop else 0
            return min(self.capacity, len(self._running_jobs) + ready_count)

    def _can_start_locked(self) -> bool:
        return (
            bool(self._waiting_jobs)
            and len(self._running_jobs) < self.capacity
            and monotonic() < self._waiting_jobs[0].start_by
        )

    def take(self, *, wait: bool) -> Job | None:
        """Starts the next job. Returns None once the worker is stopping or, without `wait`, if none can start."""
        with self._mutex:
            while not self.must_stop:
                if self._can_start_locked():
                    job = self._waiting_jobs.popleft()
                    if self._start_locked(job):
                        return job
                    self._has_room.notify()
                elif wait:
                    self._has_jobs.wait()
                else:
                    break
        return None

    def _start_locked(self, job: Job) -> bool:
        """Marks a job as running. Returns False if it is dropped, requeued or blocked instead."""
        if job.delivery.expired:
            if job is self._suspect:
                self._suspect = None
        elif self._overdue_jobs and self._would_hang_locked(job):
            settlement = self.retry(job, "an earlier attempt exceeded its time_limit and is still running")
            self._queue_locked(settlement, [job])
        elif job.key is not None and self._jobs_by_key.setdefault(job.key, job) is not job:
            self._blocked_jobs.append(job)
        else:
            job.started_at = monotonic()
            job.delivery._is_started = True
            self._running_jobs.add(job)
            return True
        return False

    def _would_hang_locked(self, job: Job) -> bool:
        """Whether overdue attempts at this job's record already occupy all the threads that one record may have."""
        record = job.delivery.record
        records = [overdue.delivery.record for overdue in self._overdue_jobs]
        threads = sum(1 for other in records if other.partition == record.partition and other.offset == record.offset)
        max_threads = 2 if job.key is None else 1  # jobs with an ordered key must not overlap
        return threads >= max_threads

    def _unblock_locked(self, key: bytes | None) -> None:
        """Moves the jobs that were waiting for a key to the front of the queue."""
        unblocked_jobs = [job for job in self._blocked_jobs if job.key == key]
        if unblocked_jobs:
            self._blocked_jobs = [job for job in self._blocked_jobs if job.key != key]
            self._waiting_jobs.extendleft(reversed(unblocked_jobs))

    def replace_overdue(self, limit_s: float) -> None:
        """Raises `capacity` for each job that has exceeded its time limit, because a thread cannot be interrupted."""
        with self._mutex:
            started_by = monotonic() - limit_s
            late_jobs = [job for job in self._running_jobs - self._overdue_jobs if job.started_at <= started_by]
            if not late_jobs:
                return
            self._set_overdue_locked(self._overdue_jobs.union(late_jobs))
            for job in late_jobs:
                self._unblock_locked(job.key)
            usable_threads = self.capacity - len(self._overdue_jobs)
            self._has_room.notify()
            self._has_jobs.notify_all()
        for job in late_jobs:
            log.error("the handler exceeded its time_limit of %g s on %r, and is still running", limit_s, job.delivery)
        if usable_threads < self._settings.concurrency:
            log.error(
                "too many handlers hang on %r, which leaves %d threads; restart the worker",
                self._channel,
                usable_threads,
            )

    def _set_overdue_locked(self, jobs: set[Job]) -> None:
        concurrency = self._settings.concurrency
        max_spare_threads = max(concurrency, _SPARE_THREADS)
        capacity = concurrency + min(len(jobs), max_spare_threads)
        self._overdue_jobs = jobs
        self.capacity = capacity

    def finish(self, job: Job, settlement: Settlement) -> None:
        """Queues the settlement of a running job. It does not apply if the handler has settled the delivery."""
        duration_s = monotonic() - job.started_at
        with self._mutex:
            self._running_jobs.discard(job)
            if job in self._overdue_jobs:
                self._set_overdue_locked(self._overdue_jobs - {job})
            if job.key is not None:
                del self._jobs_by_key[job.key]
                self._unblock_locked(job.key)
            if self._mean_job_s == math.inf:
                self._mean_job_s = duration_s
            else:
                self._mean_job_s = 0.9 * self._mean_job_s + 0.1 * duration_s
            self._queue_locked(settlement, [job])
            if self._room_locked():
                self._has_room.notify()

    def handle_failure(self, job: Job, error: BaseException) -> Settlement:
        """Logs the exception of a handler, and returns the settlement that it calls for."""
        log.error("the handler failed on %r", job.delivery, exc_info=error)
        if not isinstance(error, Exception):
            self.fail(error)
        return self.retry(job, failure_reason(error))

    def retry(self, job: Job, reason: str) -> Settlement:
        """Returns the settlement that requeues a job, with a delay that doubles with each attempt."""
        first_delay_s = self._settings.retry_delay_s
        longest_delay_s = max(first_delay_s, _LONGEST_DELAY_S)
        doublings = min(job.delivery.attempts - 1, 40)
        delay_s = min(first_delay_s * 2**doublings, longest_delay_s)
        return requeue(self._channel._limit_backoff(delay_s), reason)

    def fail(self, error: BaseException) -> None:
        """Stops the worker. The caller of `run` gets the first such error."""
        self.error = self.error or error
        self.is_stopping = True
        self._on_change()

    def stop(self) -> None:
        """Starts no more jobs, and releases those that are waiting."""
        with self._mutex:
            self.is_stopping = True
            self._waiting_jobs.extend(self._blocked_jobs)
            self._blocked_jobs.clear()
            self._release_waiting_locked()
            self._has_jobs.notify_all()
            self._has_room.notify()

    def end(self) -> None:
        """Waits for the last requests, after `stop`. Jobs that still run are no longer touched or settled."""
        deadline = monotonic() + _FLUSH_S
        while self._receiver.is_alive() and monotonic() < deadline:
            self._channel._interrupt()  # repeated, because an interrupt is lost if the receive has not begun
            self._receiver.join(0.05)
        self._channel._max_beside_suspect = None
        with self._mutex:
            self._is_ending = True
            self._has_results.notify()
        self._settler.join(max(deadline - monotonic(), _END_S))
        if self._running_jobs or self._settler.is_alive():
            log.warning("%r stopped with unsettled jobs, which will be delivered again", self._channel)

    def _run_guarded(self, loop: Callable[[], None]) -> None:
        """Runs the loop of a background thread, and stops the worker if it fails."""
        try:
            loop()
        except BaseException as error:  # noqa: BLE001 - `run` raises it
            self.fail(error)

    def _wait_out_outage(self, error: JjqError, backoff: Backoff) -> None:
        """Pauses after an outage of the broker, database or bucket. Raises any other error."""
        self._channel._check_open()  # otherwise, StoreClosed comes from a broker that is stopping
        if not (error.retryable or isinstance(error, BrokerUnavailable | StoreError | StoreClosed)):
            raise error
        self._doubt_leases()
        log.warning("%r: %s; trying again in %.1f s", self._channel, error, backoff.delay)
        time.sleep(backoff.next())

    def _doubt_leases(self) -> None:
        """Makes the waiting jobs need a touch before they start, because a failed request may have cost their leases."""
        with self._mutex:
            for job in (*self._waiting_jobs, *self._blocked_jobs):
                job.start_by = -math.inf

    def _room_locked(self) -> int:
        """The number of jobs to receive now."""
        if self._suspect is not None:
            return 0
        concurrency = self._settings.concurrency
        prefetch_count = 0
        # A crash costs every held job an attempt. So do not prefetch if jobs have only one attempt, or after a
        # redelivery, which may have crashed a worker before.
        if self._channel.max_attempts != 1 and not self._is_retrying:
            spare_slots = (self._channel.max_in_flight - concurrency) // 2  # the rest is for unsent acknowledgements
            starting_soon = int(concurrency * _AHEAD_S / max(self._mean_job_s, 1e-6))
            prefetch_count = min(spare_slots, starting_soon)
        room = self.capacity + prefetch_count - len(self._running_jobs) - len(self._waiting_jobs)
        if room <= prefetch_count // 2:
            return 0  # wait until one request can receive more
        return room

    def _long_jobs_locked(self) -> int:
        """Counts the unsettled jobs that have run longer than `ack_timeout`, but less than the time limit.

        Such jobs may hang, so a record on its last attempt is delivered without waiting for them to finish.
        """
        now = monotonic()
        min_s = self._channel.ack_timeout
        max_s = self._settings.time_limit_s or math.inf
        count = 0
        for job in self._running_jobs:
            running_s = now - job.started_at
            if min_s < running_s < max_s and job.delivery._settled is None:
                count += 1
        return count

    def _limit_suspects_locked(self) -> None:
        """Tells the channel how many other deliveries this consumer may hold when it receives a suspect."""
        if not self.is_stopping:
            self._channel._max_beside_suspect = self._long_jobs_locked() + len(self._blocked_jobs)

    def _receive(self) -> None:
        """The receiver thread: asks for deliveries whenever there is room for them."""
        backoff = None
        asked_at = 0.0
        while True:
            with self._mutex:
                self._has_room.wait_for(lambda: self.must_stop or self._room_locked())
                if self.must_stop:
                    return
                room = self._room_locked()
                self._limit_suspects_locked()
            # Keep the earlier time during retries, because a retry may return leases from the failed request.
            if backoff is None:
                asked_at = monotonic()
            try:
                deliveries = self._channel.receive(max(room, 1), self._channel._worker_wait_s)
            except JjqError as error:
                backoff = backoff or _new_backoff()
                self._wait_out_outage(error, backoff)
                continue
            backoff = None
            if deliveries and self._is_ending:  # the settler may have ended
                self._channel._give_back(deliveries)
            elif deliveries:
                self._add_jobs(deliveries, max(asked_at, self._channel._leased_at))

    def _add_jobs(self, deliveries: list[Any], asked_at: float) -> None:
        """Queues deliveries as jobs. Their leases began no earlier than `asked_at`."""
        now = monotonic()
        is_ordered = self._channel.ordered
        start_by = min(now + _STALE_S, asked_at + min(self._channel.ack_timeout, _REPLY_S))
        for delivery in deliveries:
            delivery._lock = threading.RLock()
        with self._mutex:
            self._is_retrying = any(delivery.attempts > 1 for delivery in deliveries)
            for delivery in deliveries:
                key = delivery.record.key if is_ordered else None
                self._waiting_jobs.append(Job(delivery, now, asked_at, start_by, key))
            self._suspect = next((job for job in self._waiting_jobs if job.delivery._is_suspect), None)
            if self.is_stopping:
                self._release_waiting_locked()
            self._has_jobs.notify(len(deliveries))
            if self._is_settler_idle:
                self._has_results.notify()
        self._on_change()

    def _queue_locked(self, settlement: Settlement, jobs: Iterable[Job]) -> None:
        """Passes jobs to the settler thread."""
        if not self._pending_settlements:
            self._has_results.notify()
        self._pending_settlements.setdefault(settlement, []).extend(jobs)

    def _release_waiting_locked(self) -> None:
        if self._waiting_jobs:
            self._queue_locked(RELEASE, self._waiting_jobs)
            self._waiting_jobs.clear()

    def _settle(self) -> None:
        """The settler thread: sends the queued settlements, and touches the jobs that are still held."""
        check_at = 0.0
        while True:
            with self._mutex:
                if not self._pending_settlements and not self._is_ending:
                    self._is_settler_idle = not (self._running_jobs or self._waiting_jobs)
                    if self._is_settler_idle:
                        self._has_results.wait()
                    else:
                        self._has_results.wait(check_at - monotonic())
                    self._is_settler_idle = False
                self._limit_suspects_locked()  # for a receive that is waiting
                jobs_to_touch: list[Job] = []
                now = monotonic()
                if now >= check_at:
                    touch_s = self._channel.ack_timeout / 3  # it can change when the broker restarts
                    jobs_to_touch = self._review_locked(now, touch_s)
                    check_at = now + min(touch_s, _STALE_S) / 2
                settlements = self._pending_settlements
                self._pending_settlements = {}
                if self._is_ending and not settlements:
                    return
            if jobs_to_touch:
                self._touch(jobs_to_touch)
            for settlement, jobs in settlements.items():
                self._send(settlement, jobs)
            if self._suspect is not None:
                with self._mutex:
                    if any(self._suspect in jobs for jobs in settlements.values()):
                        self._suspect = None
                        self._has_room.notify()

    def _review_locked(self, now: float, touch_s: float) -> list[Job]:
        """Releases the jobs that have waited too long to start, and returns the jobs whose leases to renew now.

        `touch_s` is the interval between renewals. If any job is due, all jobs within their time limit are renewed.
        """
        if self._waiting_jobs and now - self._waiting_jobs[0].received_at > _STALE_S:
            # An unknown job duration stops prefetching until the next job finishes.
            self._mean_job_s = math.inf
            self._release_waiting_locked()
            self._has_room.notify()
        if self._suspect is not None and now - self._suspect.received_at > self._channel.ack_timeout:
            self._suspect = None  # a job that hangs must not stop the worker
            self._has_room.notify()
        limit_s = math.inf if self._settings.time_limit_s is None else self._settings.time_limit_s
        live_jobs = [
            job
            for job in (*self._running_jobs, *self._waiting_jobs, *self._blocked_jobs)
            if now - job.started_at < limit_s
        ]
        is_due = any(now - job.touched_at >= touch_s for job in live_jobs)
        if is_due or any(now >= job.start_by for job in self._waiting_jobs):
            return live_jobs
        return []

    def _touch(self, jobs: list[Job]) -> None:
        """Renews the leases of jobs, so that those that are waiting may start."""
        asked_at = monotonic()
        self._send(_TOUCH, jobs)
        with self._mutex:
            now = monotonic()
            start_by = min(now + _STALE_S, asked_at + self._channel.ack_timeout)
            for job in jobs:
                if job.start_by <= asked_at:  # it was waiting for this touch, and not behind a slow job
                    job.received_at = now
                job.touched_at = asked_at
                if job.delivery.expired:
                    job.start_by = math.inf  # so that `take` reaches the job and drops it
                else:
                    job.start_by = start_by
            self._has_jobs.notify(len(self._waiting_jobs))
        if start_by <= now:
            log.warning("%r: a touch took %.3f s, which is longer than its ack_timeout", self._channel, now - asked_at)
        self._on_change()

    def _send(self, settlement: Settlement, jobs: list[Job]) -> None:
        """Applies a settlement to the jobs that are still unsettled. Retries during an outage."""
        # A touch skips a delivery that its handler is settling or touching, rather than delay the others.
        waits_for_locks = settlement != _TOUCH
        backoff = None
        while jobs:
            try:
                with lock_deliveries([job.delivery for job in jobs], wait=waits_for_locks) as deliveries:
                    unsettled_deliveries = [delivery for delivery in deliveries if delivery._settled is None]
                    if unsettled_deliveries:
                        settle = getattr(self._channel, settlement.method)
                        settle(unsettled_deliveries, *settlement.arguments)
                return
            except DeliveryExpired as error:
                self._doubt_leases()
                log.warning("%s", error)
                return
            except JjqError as error:
                backoff = backoff or _new_backoff()
                self._wait_out_outage(error, backoff)


@contextlib.contextmanager
def lock_deliveries(deliveries: list[Any], *, wait: bool = True) -> Iterator[list[Any]]:
    """Locks a worker's deliveries in a fixed order, which prevents deadlock, and yields them.

    Without `wait`, the deliveries that another thread has locked are left out.
    """
    with contextlib.ExitStack() as stack:
        busy_locks = set()
        locks = (delivery._lock for delivery in deliveries if delivery._lock is not None)
        for lock in sorted(locks, key=id):
            if lock.acquire(blocking=wait):
                stack.callback(lock.release)
            else:
                busy_locks.add(lock)
        yield [delivery for delivery in deliveries if delivery._lock not in busy_locks]


def _new_backoff() -> Backoff:
    return Backoff(0.1, 2.0, jitter=True)
