"""Leases and acknowledgements. Those of any number of channels share one transaction and its round trips."""

from __future__ import annotations

import copy
import itertools
import secrets
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from jjq.base.interrupts import in_main_thread
from jjq.catalog.channels import ChannelState, find_leases, state_of
from jjq.catalog.leases import Address, ByteBudget, Grant, LeaseChanges, Leasing, Mark, Offer, SizesNeeded, flush_all
from jjq.catalog.rows import Driver, Statements
from jjq.errors import JjqError, StoreError

_PATIENCE_S = 0.1  # how long requests wait for the transaction before theirs, which may be stuck on a channel's lock


@dataclass(eq=False)
class Request:
    """Its result is valid once it `is_served` without an `error`."""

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
class FinishRequest(Request):
    """Finishes records, and adds them to a counter. `late` gets those that the consumer no longer held."""

    marks: Sequence[Mark]
    counter: str = "acked"
    late: list[Mark] = field(init=False)


@dataclass(eq=False)
class LeaseRequest(Request):
    """Leases up to `want` records: due records first, then those of the offers that contain the fetch position.

    With `sizes`, the records fit in `max_bytes`, and the error is SizesNeeded if the first due record has no size.
    With `only_fresh`, nothing is leased while any record is due.
    A suspect is a record on its last attempt whose previous attempt was never settled. With `suspect_beside`, a suspect
    ends the request, and is leased only if the consumer holds at most that many other records.
    """

    consumer: str
    want: int
    max_in_flight: int
    deadline: int
    offers: Sequence[Offer]
    max_bytes: int
    sizes: Mapping[Address, int] | None
    only_fresh: bool = False
    suspect_beside: int | None = None
    grant: Grant = field(init=False)


Kind = TypeVar("Kind", bound=Request)


class _Group:
    def __init__(self) -> None:
        self.lock = threading.RLock()  # held by the thread that opened the group, until it is done
        self.requests: list[Request] = []


class ChannelRequests:
    """Serves a process's requests. Those that arrive during a transaction share the next one. Thread-safe."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._mutex = threading.RLock()
        self._open: _Group | None = None
        self._running: _Group | None = None

    def serve(self, *requests: Request) -> None:
        """Serves requests of one channel, and waits for its lock if necessary."""
        if not in_main_thread():  # there, a signal handler's exception would fail the requests of other threads
            self._join(requests, may_wait=True)
        if unserved := [request for request in requests if not request.is_served]:
            self._commit(unserved, may_wait=True)

    def lose(self, channel: ChannelState, marks: Sequence[Mark], now: int) -> None:
        """Finishes records that can no longer be read."""
        self.serve(request := FinishRequest(channel, now, marks, "lost"))
        request.check()

    def try_serve(self, requests: Sequence[Request]) -> None:
        """Leaves a request unserved if its channel is locked, or if another request made the transaction fail."""
        self._join(requests, may_wait=False)

    def _join(self, requests: Sequence[Request], may_wait: bool) -> None:
        own = _Group()
        with own.lock:
            with self._mutex:
                group = self._open = self._open or own
                group.requests += requests
            if group is own:
                if (previous := self._running) is not None:
                    _wait_for(previous)
                self._running = own
                self._close(own)
                taken = [each for each in own.requests if not each.is_served]
                own.requests = []
                self._commit(taken, may_wait and len(taken) == len(requests))
                self._running = None if self._running is own else self._running
                return
        with group.lock:
            self._close(group)  # its thread may have been interrupted

    def _close(self, group: _Group) -> None:
        with self._mutex:
            if self._open is group:
                self._open = None

    def _commit(self, requests: Sequence[Request], may_wait: bool) -> None:
        # A scope of its own excludes only administration, and the channels are then locked without waiting.
        driver = self._driver.scoped(requests[0].channel.scope if may_wait else secrets.token_hex(8))
        affected = requests  # those that share the transaction's outcome

        def transaction() -> None:
            nonlocal affected
            affected = requests
            with driver.write(durable=False) as tx:
                locked = requests
                if not may_wait:
                    affected = ()  # any request may be the cause of a failure, so each is then repeated alone
                    scopes = tx.try_lock({each.channel.scope for each in requests})
                    locked = [each for each in requests if each.channel.scope in scopes]
                _apply(tx, locked)
                affected = locked

        try:
            driver.retry(transaction)
        except BaseException as error:
            for request in affected:
                request.error = copy.copy(error) if isinstance(error, JjqError) else _interrupted(error)
            if may_wait or not isinstance(error, JjqError if affected else Exception):
                raise
        finally:
            for request in affected:
                request.is_served = True


def _wait_for(group: _Group) -> None:
    try:
        group.lock.acquire(timeout=_PATIENCE_S)
    finally:
        try:  # noqa: SIM105 - an interrupt on entry to a Python function would leave the lock held
            group.lock.release()
        except RuntimeError:  # it was not acquired
            pass


def _interrupted(cause: BaseException) -> StoreError:
    error = StoreError("the thread that served this call was interrupted; it may have taken effect", outcome="unknown")
    error.__cause__ = cause
    return error


def _apply(tx: Statements, requests: Sequence[Request]) -> None:
    for request in requests:
        request.error = None
    for finishing in _batches([each for each in requests if isinstance(each, FinishRequest)]):
        _finish(tx, finishing)
    for leasing in _batches([each for each in requests if isinstance(each, LeaseRequest)]):
        _lease(tx, leasing)


def _batches(requests: list[Kind]) -> list[list[Kind]]:
    """A batch has one request for each channel, because its requests do not see each other's changes."""
    if len(requests) < 2:
        return [requests] if requests else []
    by_channel: dict[int, list[Kind]] = {}
    for request in requests:
        by_channel.setdefault(request.channel.id, []).append(request)
    return [list(filter(None, members)) for members in itertools.zip_longest(*by_channel.values())]


def _finish(tx: Statements, requests: Sequence[FinishRequest]) -> None:
    changes = {request: LeaseChanges(tx, request.channel.id) for request in requests}
    entire: list[tuple[FinishRequest, Mark]] = []  # the common case: an unchanged batch that holds no ordering key
    others: list[tuple[FinishRequest, Mark]] = []
    for request in requests:
        request.late = []
        for mark in request.marks:
            (others if mark.bits & (mark.bits + 1) else entire).append((request, mark))
    values = [
        {
            "id": mark.lease,
            "channel_id": request.channel.id,
            "attempts": mark.attempts,
            "start_offset": mark.base,
            "end_offset": mark.base + mark.bits.bit_length(),
            "pending": mark.bits.bit_length(),
        }
        for request, mark in entire
    ]
    for (request, mark), dropped in zip(entire, tx.run_each("finish_lease", values), strict=True):
        if dropped:
            changes[request].count(mark.partition, request.counter, mark.bits.bit_length())
        else:
            others.append((request, mark))
    leases = find_leases(tx, [(request.channel.id, mark) for request, mark in others]) if others else []
    for (request, mark), lease in zip(others, leases, strict=True):
        finished = 0 if lease is None else changes[request].finish(lease, mark, request.now)
        changes[request].count(mark.partition, request.counter, finished.bit_count())
        if finished != mark.bits:
            request.late.append(Mark(mark.lease, mark.attempts, mark.partition, mark.base, mark.bits & ~finished))
    flush_all(tx, changes.values())
    for request in requests:
        if request.late and not request.channel.exists(tx):
            request.error = request.channel.gone(tx)


def _lease(tx: Statements, requests: Sequence[LeaseRequest]) -> None:
    asked = [{"channel_id": each.channel.id, "consumer_id": each.consumer, "now": each.now} for each in requests]
    changes = []
    for request, row in zip(requests, tx.row_each("channel_state", asked), strict=True):
        if row is None:
            request.error = request.channel.gone(tx)
            continue
        state = state_of(row)
        request.grant = grant = Grant(state)
        room = min(request.want, request.max_in_flight - state.in_flight)
        if state.is_registered and not state.paused and room > 0 and not (state.ready and request.only_fresh):
            budget = None if request.sizes is None else ByteBudget(request.max_bytes, request.sizes)
            work = Leasing(
                tx,
                request.channel.id,
                request.consumer,
                room,
                request.now,
                request.deadline,
                grant,
                budget,
                request.suspect_beside,
            )
            try:
                changes.append(work.take(request.offers))
            except SizesNeeded as needed:
                request.error = needed
    flush_all(tx, changes)
