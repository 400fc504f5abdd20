"""Leases and acknowledgements. Those of any number of channels share one transaction and its round trips."""

import copy
import itertools
import secrets
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from jjq.base.interrupts import in_main_thread
from jjq.catalog.channels import ChannelState, find_leases, parse_lease_state
from jjq.catalog.leases import (
    ByteBudget,
    Grant,
    LeaseBitmap,
    LeaseChanges,
    Offer,
    RecordAddress,
    SizesNeeded,
    flush_all,
)
from jjq.catalog.leasing import Leasing
from jjq.catalog.rows import Driver, Statements
from jjq.errors import JjqError, StoreError

_PATIENCE_S = 0.1  # how long requests wait for the transaction before theirs, which may be stuck on a channel's lock


@dataclass(eq=False)
class ChannelRequest:
    """A change to one channel. Its result is valid once it `is_served` without an `error`."""

    channel: ChannelState
    now: int
    is_served: bool = field(default=False, init=False)
    error: Exception | None = field(default=None, init=False)

    def check(self) -> bool:
        """Returns whether it was served, or raises its error."""
        if self.is_served and self.error is not None:
            raise self.error
        return self.is_served


@dataclass(eq=False)
class FinishRequest(ChannelRequest):
    """Finishes records and adds them to any counter. `late_bitmaps` gets those no longer leased to the consumer."""

    bitmaps: Sequence[LeaseBitmap]
    counter: str | None = "acked"
    late_bitmaps: list[LeaseBitmap] = field(init=False)


@dataclass(eq=False)
class LeaseRequest(ChannelRequest):
    """Leases up to `max_records`: due records first, then those of the offers that contain the fetch position.

    With `sizes`, the records fit in `max_bytes`, and the error is SizesNeeded if the first due record has no size. With
    `only_fresh`, nothing is leased while any record is due. A suspect is a record on its last attempt whose previous
    attempt was never settled. With `max_beside_suspect`, a suspect ends the request, and is leased only if the consumer
    holds at most that many other records.
    """

    consumer: str
    max_records: int
    max_in_flight: int
    deadline: int
    offers: Sequence[Offer]
    max_bytes: int
    sizes: Mapping[RecordAddress, int] | None
    only_fresh: bool = False
    max_beside_suspect: int | None = None
    grant: Grant = field(init=False)


class _RequestGroup:
    def __init__(self) -> None:
        self.lock = threading.RLock()  # held by the thread that opened the group, until it is done
        self.requests: list[ChannelRequest] = []


class ChannelRequests:
    """Serves a process's requests. Those that arrive during a transaction share the next one. Thread-safe."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._mutex = threading.RLock()
        self._open: _RequestGroup | None = None
        self._running: _RequestGroup | None = None
        self._scope_numbers = itertools.count(secrets.randbits(64))

    def serve(self, *requests: ChannelRequest) -> None:
        """Serves requests of one channel, and waits for its lock if necessary."""
        if not in_main_thread():  # there, a signal handler's exception would fail the requests of other threads
            self._join_group(requests, may_wait=True)
        if unserved_requests := [request for request in requests if not request.is_served]:
            self._commit(unserved_requests, may_wait=True)

    def finish_removed(self, channel: ChannelState, bitmaps: Sequence[LeaseBitmap], now: int, *, is_loss: bool) -> None:
        """Finishes records that can no longer be read."""
        self.serve(request := FinishRequest(channel, now, bitmaps, "lost" if is_loss else None))
        request.check()

    def try_serve(self, requests: Sequence[ChannelRequest]) -> None:
        """Serves requests without waiting for their channels' locks.

        Leaves a request unserved if its channel is locked, or if another request made the transaction fail.
        """
        self._join_group(requests, may_wait=False)

    def _join_group(self, requests: Sequence[ChannelRequest], may_wait: bool) -> None:
        """Adds requests to the group that will share the next transaction, and waits until that group is done.

        The thread that opens a group commits it, after a limited wait for the previous group. The other threads wait on
        the group's lock. `may_wait` allows waiting for a channel's lock, unless other requests have joined.
        """
        new_group = _RequestGroup()
        with new_group.lock:
            with self._mutex:
                group = self._open = self._open or new_group
                group.requests += requests
            if group is new_group:
                if (previous_group := self._running) is not None:
                    _wait_for(previous_group)
                self._running = new_group
                self._close_group(new_group)
                batch = [request for request in new_group.requests if not request.is_served]
                new_group.requests = []
                self._commit(batch, may_wait and len(batch) == len(requests))
                self._running = None if self._running is new_group else self._running
                return
        with group.lock:
            # The thread that opened the group may have been interrupted before closing it.
            self._close_group(group)

    def _close_group(self, group: _RequestGroup) -> None:
        with self._mutex:
            if self._open is group:
                self._open = None

    def _commit(self, requests: Sequence[ChannelRequest], may_wait: bool) -> None:
        """Applies requests in one transaction, and records the outcome in each request that took part.

        With `may_wait`, all requests belong to one channel, and the transaction waits for that channel's lock.
        Otherwise the requests of locked channels stay unserved.
        """
        # A unique scope conflicts only with administrative writes. The channels are then locked without waiting.
        driver = self._driver.scoped(requests[0].channel.scope if may_wait else str(next(self._scope_numbers)))
        # The participants are the requests that share the transaction's outcome.
        participants = requests

        def transaction() -> None:
            nonlocal participants
            participants = requests
            with driver.write(durable=False) as tx:
                locked_requests = requests
                if not may_wait:
                    # Any request may cause a failure here, so all stay unserved and can be repeated separately.
                    participants = ()
                    scopes = tx.try_lock({request.channel.scope for request in requests})
                    locked_requests = [request for request in requests if request.channel.scope in scopes]
                _apply(tx, locked_requests)
                participants = locked_requests

        try:
            driver.retry(transaction)
        except BaseException as error:
            for request in participants:
                request.error = copy.copy(error) if isinstance(error, JjqError) else _interruption_error(error)
            handled_error_type = JjqError if participants else Exception
            if may_wait or not isinstance(error, handled_error_type):
                raise
        finally:
            for request in participants:
                request.is_served = True


def _wait_for(group: _RequestGroup) -> None:
    try:
        group.lock.acquire(timeout=_PATIENCE_S)
    finally:
        try:  # noqa: SIM105 - an interrupt on entry to a Python function would leave the lock held
            group.lock.release()
        except RuntimeError:  # it was not acquired
            pass


def _interruption_error(cause: BaseException) -> StoreError:
    error = StoreError("the thread that served this call was interrupted; it may have taken effect", outcome="unknown")
    error.__cause__ = cause
    return error


def _apply(tx: Statements, requests: Sequence[ChannelRequest]) -> None:
    for request in requests:
        request.error = None
    for finish_batch in _split_batches([request for request in requests if isinstance(request, FinishRequest)]):
        _finish_records(tx, finish_batch)
    for lease_batch in _split_batches([request for request in requests if isinstance(request, LeaseRequest)]):
        _lease_records(tx, lease_batch)


def _split_batches[RequestType: ChannelRequest](requests: list[RequestType]) -> list[list[RequestType]]:
    """Splits requests into batches with at most one for each channel.

    The requests of a batch do not see each other's changes.
    """
    if len(requests) < 2:
        return [requests] if requests else []
    by_channel: dict[int, list[RequestType]] = {}
    for request in requests:
        by_channel.setdefault(request.channel.id, []).append(request)
    return [list(filter(None, members)) for members in itertools.zip_longest(*by_channel.values())]


def _finish_records(tx: Statements, requests: Sequence[FinishRequest]) -> None:
    """Marks the requests' records as finished, and adds them to each request's counter.

    Records that were already finished or delivered again go into the request's `late_bitmaps`.
    """
    changes = {request: LeaseChanges(tx, request.channel.id) for request in requests}
    # Usually a bitmap covers an entire, unchanged lease without an ordering key, and one statement deletes that lease.
    whole_leases: list[tuple[FinishRequest, LeaseBitmap]] = []
    subsets: list[tuple[FinishRequest, LeaseBitmap]] = []
    for request in requests:
        request.late_bitmaps = []
        for bitmap in request.bitmaps:
            has_gaps = bitmap.bits & (bitmap.bits + 1)
            (subsets if has_gaps else whole_leases).append((request, bitmap))
    values = [
        {
            "id": bitmap.lease_id,
            "channel_id": request.channel.id,
            "attempts": bitmap.attempts,
            "start_offset": bitmap.base_offset,
            "end_offset": bitmap.base_offset + bitmap.bits.bit_length(),
            "pending": bitmap.bits.bit_length(),
        }
        for request, bitmap in whole_leases
    ]
    for (request, bitmap), was_dropped in zip(whole_leases, tx.run_each("finish_lease", values), strict=True):
        if was_dropped:
            changes[request].count(bitmap.partition, request.counter, bitmap.bits.bit_length())
        else:
            subsets.append((request, bitmap))
    leases = find_leases(tx, [(request.channel.id, bitmap) for request, bitmap in subsets]) if subsets else []
    for (request, bitmap), lease in zip(subsets, leases, strict=True):
        done_bits = 0 if lease is None else changes[request].finish(lease, bitmap, request.now)
        changes[request].count(bitmap.partition, request.counter, done_bits.bit_count())
        if done_bits != bitmap.bits:
            request.late_bitmaps.append(
                LeaseBitmap(
                    bitmap.lease_id, bitmap.attempts, bitmap.partition, bitmap.base_offset, bitmap.bits & ~done_bits
                )
            )
    flush_all(tx, changes.values())
    for request in requests:
        if request.late_bitmaps and not request.channel.exists(tx):
            request.error = request.channel.deleted_error(tx)


def _lease_records(tx: Statements, requests: Sequence[LeaseRequest]) -> None:
    """Leases records to each request's consumer, and sets the request's `grant` or `error`."""
    parameters = [
        {"channel_id": request.channel.id, "consumer_id": request.consumer, "now": request.now} for request in requests
    ]
    changes = []
    for request, row in zip(requests, tx.row_each("channel_state", parameters), strict=True):
        if row is None:
            request.error = request.channel.deleted_error(tx)
            continue
        state = parse_lease_state(row)
        request.grant = grant = Grant(state)
        room = min(request.max_records, request.max_in_flight - state.in_flight)
        may_lease = (
            state.is_registered and not state.paused and room > 0 and not (state.has_due_lease and request.only_fresh)
        )
        if may_lease:
            budget = None if request.sizes is None else ByteBudget(request.max_bytes, request.sizes)
            leasing = Leasing(
                tx,
                request.channel.id,
                request.consumer,
                room,
                request.now,
                request.deadline,
                grant,
                budget,
                request.max_beside_suspect,
            )
            try:
                changes.append(leasing.lease_records(request.offers))
            except SizesNeeded as error:
                request.error = error
    flush_all(tx, changes)
