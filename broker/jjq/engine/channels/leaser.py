"""The store's side of a dispatch: what to lease for the waiting receives, and which records they then get."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol, cast

from jjq.api.consume.channel import Channel, Delivery
from jjq.api.topic import Topic
from jjq.base.blocking import WouldBlock
from jjq.base.checks import MAX_INT
from jjq.base.clock import monotonic
from jjq.catalog.channel_requests import LeaseRequest
from jjq.catalog.leases import NEVER, Grant, Lease, LeaseState, Offer, RecordAddress, SizesNeeded
from jjq.engine.channels.dispatch_state import divide_records
from jjq.engine.channels.open_channels import open_channels
from jjq.engine.channels.reader import ChannelReader
from jjq.model import ChannelRow, Record
from jjq.storage.context import Context
from jjq.storage.tailing.tail_cache import Wait

CHECK_S = 1.0  # the interval between checks for dead consumers and lost notifications
_LATE_S = 0.005  # a timer may fire slightly early
_POLL_S = 0.02  # the interval between dispatches without notifications
_BULK_RECORDS = 256  # receiving this many at once gains nothing from the tail cache


class ChannelConsumer(Protocol):
    """What the owner and the leaser use of an `EngineChannel`."""

    row: ChannelRow
    _consumer_id: str | None
    _leased_at: float
    _shares_records: bool
    _max_beside_suspect: int | None

    @property
    def topic(self) -> Topic: ...
    @property
    def max_in_flight(self) -> int: ...
    def __hash__(self) -> int: ...
    def _register(self) -> None: ...
    def _leave(self) -> None: ...
    def _bury(self, leases: Sequence[Lease], now: int) -> None: ...
    def _return_later(self, deliveries: list[Delivery]) -> None: ...


@dataclass(eq=False, slots=True)
class Receive:
    """A call that waits for records. `wake` is called once, in any thread, and must not block."""

    consumer: ChannelConsumer
    max_records: int
    max_bytes: int
    wake: Callable[[], object]
    began_at: float = field(default_factory=monotonic)
    collect_s: float | None = None  # its records are released if the caller has not collected them after this time
    is_reclaimed: bool = False  # its records were released for that reason
    is_done: bool = False
    deliveries: list[Delivery] = field(default_factory=list)
    error: Exception | None = None
    measurement: tuple[dict[RecordAddress, int], dict[RecordAddress, Record]] | None = (
        None  # due records, for its next request
    )


@dataclass(eq=False, slots=True)
class Dispatch:
    """One attempt to give records to some waiting receives.

    Without `wait`, it asks the store and relies on no notification.

    Without `may_block`, it dispatches only new records that are in memory. It raises WouldBlock if there is other work.
    """

    receives: Sequence[Receive]
    wait: Wait | None
    may_block: bool
    requests: dict[Receive, LeaseRequest] = field(default_factory=dict)
    results: dict[Receive, list[Delivery] | Exception] = field(default_factory=dict)
    full_consumers: list[ChannelConsumer] = field(
        default_factory=list
    )  # the consumers that must settle deliveries first
    at_end: bool = False  # nothing is left to dispatch
    is_outrun: bool = False  # other processes took the records that it offered
    is_blocked: bool = False  # a dispatch that may block must follow


class _CachedState(NamedTuple):
    """A state without due records. It holds until the listener is woken, `next_due` passes or a survey differs."""

    state: LeaseState
    token: int  # the listener's, before the state was read
    read_at: float  # the `time.monotonic` before it was read


class ChannelLeaser:
    """Plans a channel's leases and turns them into deliveries. For one thread at a time.

    The caller serves a dispatch's requests between `plan` and `collect`.
    """

    def __init__(self, context: Context, topic: Topic, row: ChannelRow, clock: Callable[[], int]) -> None:
        self._context = context
        self._clock = clock
        self._id = row.id
        self._state = context.catalog.channel_state(row)
        self._open_channels = open_channels(context.catalog.driver)
        topics = self._topics = [topic]
        self.listener = context.listen(lambda: topics, channel=row.id)
        self.reader = ChannelReader(topic, row, self._state, self._open_channels.requests)
        # Returns the IDs of this process's consumers, which are known to be alive.
        self.local_consumers: Callable[[], set[str | None]] = set
        self.is_behind = True  # working off a backlog, for which the tail cache would only add cost
        # Whether other processes have probably moved the positions. Reading them first then saves a transaction.
        self.is_outdated = False
        self.next_due = NEVER
        self._cached_state: _CachedState | None = None
        self._before_request = 0, 0.0  # the `token` and `read_at` of the state that the requests will return
        self._check_at = 0.0
        self._joins_until_sweep = 0

    def seconds_until_due(self, is_notified: bool) -> float:
        """How long the next dispatch can wait for a notification."""
        check_in_s = self._check_at - monotonic() + _LATE_S
        due_in_s = max(0.001, (self.next_due - self._clock()) / 1_000_000)
        poll_s = self._context.tail_caches.watch.poll_s if is_notified else _POLL_S
        return min(due_in_s, check_in_s if check_in_s > 0 else CHECK_S, poll_s)

    def admit(self, topic: Topic, row: ChannelRow) -> None:
        """Prepares for a new consumer, and releases the records of dead consumers.

        The reader is replaced, because the new consumer must get no record or schema that was buffered earlier.
        """
        reader = ChannelReader(topic, row, self._state, self._open_channels.requests)
        reader.update_positions(self._state.fetch_positions())
        self.reader = reader
        self._topics[0] = topic
        self._cached_state = None
        self.is_behind = True
        self._joins_until_sweep -= 1
        if self._joins_until_sweep > 0:
            self._release_dead_holders()
        else:  # checking all consumers at each join would be quadratic
            consumers = [consumer for consumer, *_ in self._state.consumers(self._clock())]
            self._check_at, self._joins_until_sweep = monotonic() + CHECK_S, len(consumers) // 2
            self._release_consumers(self._context.coordinator.dead_consumers(self._id, consumers))

    # Before the transaction

    def plan(self, dispatch: Dispatch) -> None:
        """Adds lease requests to a dispatch, or sets its `at_end` if there is nothing to lease.

        It does neither if it finds new partitions or releases a dead consumer's records. The next dispatch uses those.
        """
        is_surveyed = dispatch.wait is not None and self._arm_and_survey(dispatch, dispatch.wait)
        has_checked = not is_surveyed and monotonic() >= self._check_at
        if has_checked:
            self._release_dead_holders()
        if self.is_outdated and self._read_state(dispatch) is None:
            return
        cached_state = self._valid_cached_state() if is_surveyed else None
        if cached_state is not None and cached_state.paused:
            self._reach_end(dispatch, cached_state)
            return
        offers, error = self._gather_offers(dispatch)
        if offers:
            self._add_lease_requests(dispatch, offers)
        elif cached_state is not None and error is None:
            self._reach_end(dispatch, cached_state)
        elif (state := self._read_state(dispatch)) is None:
            return
        elif state.paused:
            self._reach_end(dispatch, state)
        elif state.has_due_lease:
            self._add_lease_requests(dispatch, [])
        elif error is not None:
            raise error
        elif is_surveyed or has_checked or not self._release_dead_holders():
            self._reach_end(dispatch, state)

    def _arm_and_survey(self, dispatch: Dispatch, wait: Wait) -> bool:
        """Arms the listener, and updates the cached state from the process's periodic survey of its channels.

        Also releases the records of dead consumers. Returns whether the survey is recent enough: the last attempt of a
        wait needs a survey that began after the wait did.
        """
        self.listener.arm()
        surveyed_at, summaries = self._open_channels.survey(self._id, CHECK_S)
        summary = summaries.get(self._id)
        self._check_at = surveyed_at + CHECK_S
        cached_state = self._cached_state
        if cached_state is not None and surveyed_at > cached_state.read_at:
            if summary is None or (summary.paused, summary.partitions) != (
                cached_state.state.paused,
                len(cached_state.state.positions),
            ):
                self._cached_state = None
            else:
                cached_state.state.next_due = summary.next_due
                self._cached_state = cached_state._replace(read_at=surveyed_at)
        if summary is not None and summary.holders:
            if dead_consumers := self._find_dead_consumers(summary.holders):
                _check_may_block(dispatch)
                self._release_consumers(dead_consumers)
            summary.holders.clear()
        return surveyed_at >= wait.started_at or not wait.is_last

    def _valid_cached_state(self) -> LeaseState | None:
        cached_state = self._cached_state
        if cached_state is None or self.listener.was_woken(cached_state.token) or not self.listener.is_notified:
            return None
        return cached_state.state if cached_state.state.paused or cached_state.state.next_due > self._clock() else None

    def _read_state(self, dispatch: Dispatch) -> LeaseState | None:
        """Reads the channel's state. Returns None if there are new partitions, and the dispatch must start again."""
        self._cached_state, self._before_request = None, (self.listener.token, monotonic())
        consumer = dispatch.receives[0].consumer
        state = self._state.state(consumer._consumer_id or "", self._clock())
        self.is_outdated = False
        return None if self._apply_state(dispatch, state) else state

    def _apply_state(self, dispatch: Dispatch, state: LeaseState) -> bool:
        """Updates the cached state and the reader's positions. Returns whether there are new partitions."""
        is_stable = dispatch.wait is not None and (state.paused or not state.has_due_lease)
        self._cached_state = _CachedState(state, *self._before_request) if is_stable else None
        self.next_due = state.next_due
        return self.reader.update_positions(state.positions)

    def _reach_end(self, dispatch: Dispatch, state: LeaseState) -> None:
        for receive in dispatch.receives:
            receive.measurement = None
        dispatch.at_end, self.is_behind, self.next_due = True, False, NEVER if state.paused else state.next_due

    def _gather_offers(self, dispatch: Dispatch) -> tuple[list[Offer], Exception | None]:
        receives = dispatch.receives
        wait = dispatch.wait
        wanted_rows = sum([receive.max_records for receive in receives])
        if wait is not None:
            is_shared = all(receive.consumer._shares_records for receive in receives)
            if (live_offers := self.reader.live_offers(wanted_rows, wait, shared=is_shared)) is not None:
                return live_offers, None
        _check_may_block(dispatch)
        return self.reader.offers(wanted_rows, min(MAX_INT, sum([receive.max_bytes for receive in receives])), wait)

    def _add_lease_requests(self, dispatch: Dispatch, offers: list[Offer]) -> None:
        """Divides the offered records among the dispatch's receives, and adds a lease request for each share."""
        now = self._clock()  # after the read, which must not use up the ack timeout
        limits = [receive.max_records for receive in dispatch.receives]
        counts = divide_records(limits, self.reader.count_unfetched(offers)) if len(limits) > 1 else limits
        for receive, count in zip(dispatch.receives, counts, strict=False):
            consumer = receive.consumer
            consumer._leased_at = monotonic()
            # With object storage, due records are always read first, so that an outage costs no delivery attempt.
            reads_first = (count > 1 and receive.max_bytes < MAX_INT) or self._context.cold.is_set()
            dispatch.requests[receive] = LeaseRequest(
                self._state,
                now,
                consumer._consumer_id or "",
                count,
                consumer.max_in_flight,
                now + consumer.row.ack_timeout_us,
                offers,
                receive.max_bytes,
                (receive.measurement or ({}, {}))[0] if reads_first else None,
                only_fresh=not dispatch.may_block,
                max_beside_suspect=consumer._max_beside_suspect,
            )
        self._cached_state, self._before_request = None, (self.listener.token, monotonic())

    # After the transaction

    def collect(self, dispatch: Dispatch) -> None:
        """Sets the results of the receives that got records or an error.

        Raises WouldBlock if a blocking dispatch must follow.
        """
        is_blocked = False
        for receive, request in dispatch.requests.items():
            measurement = receive.measurement
            receive.measurement = None
            try:
                try:
                    if not request.check():
                        raise WouldBlock
                    self._collect_grant(dispatch, receive, request, measurement[1] if measurement else {})
                except SizesNeeded as size_request:
                    # Measure the records between two transactions, so that no read of the log locks the catalog.
                    if not is_blocked:
                        receive.measurement = self.reader.measure(size_request.addresses, receive.max_bytes)
                    is_blocked = True
            except WouldBlock:
                is_blocked = True
            except Exception as error:  # noqa: BLE001 - the receive raises it
                dispatch.results[receive] = error
                dispatch.at_end = False
        self.reader.end_dispatch()
        if is_blocked:
            raise WouldBlock

    def _collect_grant(
        self, dispatch: Dispatch, receive: Receive, request: LeaseRequest, measured_records: dict[RecordAddress, Record]
    ) -> None:
        """Turns a served lease request into deliveries, or records in `dispatch` why the receive got none."""
        consumer = receive.consumer
        grant = request.grant
        dispatch.at_end = False
        state = grant.state
        has_grown = self._apply_state(dispatch, state)
        if not state.is_registered:  # another consumer declared this one dead, so it joins again
            _check_may_block(dispatch)
            if consumer._consumer_id == request.consumer:
                consumer._leave()
            return
        if state.has_due_lease and not state.paused:
            _check_may_block(dispatch)
        if grant.dead_leases:
            consumer._bury(grant.dead_leases, request.now)
        if records := self.reader.records(grant, request.now, measured_records):
            dispatch.results[receive] = [
                Delivery(cast(Channel, consumer), record, lease, lease.attempts, lease.is_suspect)
                for record, lease in records
            ]
            self.is_behind = len(records) == receive.max_records and (
                receive.max_records >= _BULK_RECORDS or not self.reader.is_live
            )
            dispatch.at_end = self._cached_state is not None and self.reader.is_at_end()
            return
        self.is_outdated = not dispatch.results
        # No record could be read, so any redelivered leases were just dropped. `in_flight` still counts them.
        is_full = state.in_flight >= consumer.max_in_flight and not grant.redelivered_leases
        if is_full or grant.must_drain:
            dispatch.full_consumers.append(consumer)
        elif not (has_grown or _has_changed(grant)):
            self._reach_end(dispatch, state)
        else:
            dispatch.is_outrun = not (has_grown or grant.dead_leases or grant.redelivered_leases)

    # Dead consumers

    def _release_dead_holders(self) -> bool:
        self._check_at = monotonic() + CHECK_S
        return self._release_consumers(self._find_dead_consumers(self._state.busy_consumers()))

    def _find_dead_consumers(self, consumers: Iterable[str]) -> list[str]:
        other_ids = (consumer_ids := set(consumers)) and consumer_ids - self.local_consumers()
        return self._context.coordinator.dead_consumers(self._id, other_ids) if other_ids else []

    def _release_consumers(self, dead_consumers: Iterable[str]) -> bool:
        """Removes dead consumers. Returns whether they held any records."""
        coordinator = self._context.coordinator
        released_count = 0
        for consumer in dead_consumers:
            released_count += self._state.release(consumer, self._clock(), "its consumer died")
            coordinator.forget_consumer(self._id, consumer)
        if released_count:
            self._cached_state = None
            coordinator.notify_channel(self._id)
        return released_count > 0


def _check_may_block(dispatch: Dispatch) -> None:
    if not dispatch.may_block:
        raise WouldBlock


def _has_changed(grant: Grant) -> bool:
    return bool(grant.should_retry or grant.dead_leases or grant.redelivered_leases)
