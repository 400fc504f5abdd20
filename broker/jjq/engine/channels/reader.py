"""Reads records for a channel: new ones to offer for leasing, and those that have been leased."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.checks import counted
from jjq.catalog.channel_requests import ChannelRequests
from jjq.catalog.channels import ChannelState
from jjq.catalog.leases import Address, Grant, Lease, Mark, Offer, Place
from jjq.columns.records import bytes_of, to_records
from jjq.engine.channels.live_offers import LiveOffer, live_offer
from jjq.engine.channels.lookahead import Lookahead, rows_at
from jjq.engine.read import Loss, Part, read
from jjq.engine.redaction_state import RedactionWatch
from jjq.engine.topic_log import context_of, log_reader
from jjq.errors import ChannelNotFound, JjqError, ObjectStoreUnavailable, StoreClosed, StoreError, TopicDeleted
from jjq.model import ChannelRow, Record
from jjq.storage.following.follower import Wait

FATAL_ERRORS = (TopicDeleted, ChannelNotFound, StoreClosed)  # errors that end the consumer
READ_ERRORS = (JjqError, OSError, pa.ArrowException)  # errors that may affect only one partition or record
# An outage is no fault of a record. It must neither cost a delivery attempt nor be retried for each record.
_RAISED_AT_ONCE = (*FATAL_ERRORS, ObjectStoreUnavailable)
_OFFER_BYTES = 8 << 20  # read ahead even for a smaller byte limit, since offers only know an upper bound
_ORDERED_ROWS = 64  # the least that an ordered channel is offered from memory, because it may have to park most
_log = logging.getLogger("jjq.channel")


class ChannelReader:
    """For one thread at a time. Records lost to retention or a power cut are skipped, counted and logged."""

    def __init__(self, topic: Topic, channel: ChannelRow, state: ChannelState, requests: ChannelRequests) -> None:
        self._topic = topic
        self._channel = channel
        self._state = state
        self._requests = requests
        self._lookaheads: list[Lookahead] = []
        self._places: dict[int, Place] = {}  # as last read from the catalog
        self._first = 0  # the partition to try first; rotates for fairness
        self._redactions = RedactionWatch(topic)
        self._followers = context_of(topic).followers
        self._cache = context_of(topic).hot.decoded
        self._offered: list[Lookahead] = []  # in the current deal
        self._live: dict[int, LiveOffer] = {}  # by partition, if the last offers came from the followers
        self._ends: dict[int, Place] | None = None  # likewise
        self._has_buffers = False

    def learn(self, places: Mapping[int, Place]) -> bool:
        """Updates the channel's positions. Returns whether they include new partitions."""
        self._places.update(places)
        known = len(self._lookaheads)
        if len(self._places) == known:
            return False
        self._lookaheads += [Lookahead(self._topic, partition) for partition in sorted(self._places)[known:]]
        self._topic.catch_up()
        return True

    def forget(self) -> None:
        """Frees the read-ahead buffers."""
        for ahead in self._lookaheads:
            ahead.forget()
        self._live = {}
        self._has_buffers = False

    def end_deal(self) -> None:
        """Frees the buffers that the deal has used up."""
        while self._offered:
            ahead = self._offered.pop()
            if not ahead.rows_from(self._places[ahead.partition]):
                ahead.forget()
        self._live = {}

    def count(self, offers: Sequence[Offer]) -> int:
        """The number of offered records that the channel has not yet fetched."""
        return sum([offer.end - self._places[offer.partition][0] for offer in offers])

    @property
    def is_live(self) -> bool:
        """Whether the last offers came from the followers."""
        return self._ends is not None

    def is_at_end(self) -> bool:
        """Whether the channel is known to have fetched all that existed at the last offers."""
        return self._ends == self._places

    def _is_ahead(self) -> bool:
        return self._has_buffers and any(ahead.rows_from(self._places[ahead.partition]) for ahead in self._lookaheads)

    def live_offers(self, want: int, wait: Wait, *, shared: bool) -> list[Offer] | None:
        """`offers` from the followers alone, or None if the channel is catching up. See `live_records` for `shared`."""
        self._live = {}
        self._ends = None
        if self._is_ahead():
            return None
        topic = self._topic
        row = self._topic.row
        places = self._places
        order = [*range(self._first, len(places)), *range(self._first)]
        followed = self._followers.unread([(row, partition, *places[partition]) for partition in order], wait)
        want = max(want, _ORDERED_ROWS) if self._channel.ordered else want
        found = {}
        ends = {}
        for partition, unread in zip(order, followed, strict=True):
            offset, lineage = places[partition]
            if unread is None:
                return None
            ends[partition] = unread.offsets.end, lineage
            if unread.batches and want > 0:
                if (live := live_offer(topic, unread, offset, want, shared=shared)) is None:
                    return None
                found[partition], want = live, want - len(live.offered)
        if self._has_buffers:
            self.forget()
        if found:
            self._first = (next(iter(found)) + 1) % len(places)
        self._live = found
        self._ends = ends
        return [live.offer for live in found.values()]

    def offers(self, want: int, max_bytes: int, wait: Wait | None) -> tuple[list[Offer], Exception | None]:
        """Offers from enough partitions to cover `want` records, and the first error of any partition."""
        if self._redactions.is_due() and self._redactions.check(self._is_ahead()):
            self.forget()
        self._live = {}
        self._ends = None
        self._has_buffers = True
        found: list[Offer] = []
        error: Exception | None = None
        rows = size = 0
        count = len(self._lookaheads)
        order = self._lookaheads[self._first :] + self._lookaheads[: self._first]
        parts: dict[int, Part] | None = None
        if self._channel.ordered:  # it delivers one record of a key at a time
            want *= log_reader(self._topic).source.read_ahead.ordered_surplus
        step = 0
        while step < len(self._lookaheads):  # reading may discover new partitions, which go last
            ahead = order[step] if step < count else self._lookaheads[step]
            step += 1
            is_short = ahead.rows_from(self._places[ahead.partition]) < want - rows
            if is_short and parts is None:
                allowed = self._cache.read_ahead_bytes()
                wanted = [later.wanted(self._places[later.partition], want, allowed) for later in order[step - 1 :]]
                try:
                    read_parts = read(wanted, _OFFER_BYTES, max_rows=want - rows, wait=wait)
                    parts = {part.wanted.partition: part for part in read_parts}
                except StoreError:
                    if not found:
                        raise
                    break
            try:
                if is_short and not self._read_ahead(ahead, (parts or {}).get(ahead.partition), want):
                    continue
            except FATAL_ERRORS:
                raise
            except READ_ERRORS as failure:
                error = error or failure
                continue
            found.append(ahead.offer())
            self._offered.append(ahead)
            rows += ahead.rows_from(self._places[ahead.partition])
            size += found[-1].max_bytes
            if rows >= want or size >= max(max_bytes, _OFFER_BYTES):
                break
        self._first = (self._first + 1) % count
        return found, error

    def _read_ahead(self, ahead: Lookahead, part: Part | None, want: int) -> bool:
        """Reads ahead from the channel's position. Returns False at the end of the partition."""
        partition = ahead.partition
        while True:
            place = offset, lineage = self._places[partition]
            if part is None or (part.wanted.offset, part.wanted.lineage) != place:
                part = Part(ahead.wanted(place, want, self._cache.read_ahead_bytes()))
            found: pa.RecordBatch | Loss | None = part.check()
            if found is None and part.offsets.lineage <= lineage:
                if ahead.rows_from(place) >= part.offsets.end - offset:
                    return offset < part.offsets.end
                found = part.read()
            current = max(lineage, part.offsets.lineage)
            part = None
            if found is None:
                self._move(partition, place, (offset, current), 0)
            elif not isinstance(found, Loss):
                ahead.fill(place, found)
                return True
            elif found.kind == "rewound":
                self._move_back(partition, place, (found.error.earliest, current))
            else:
                self._move(partition, place, (found.error.earliest, current), found.error.lost)

    def _move(self, partition: int, place: Place, to: Place, lost: int) -> None:
        if self._state.place(partition, place, to, lost) and lost:
            self._warn(partition, lost)
        self.learn(self._state.places())

    def _move_back(self, partition: int, place: Place, to: Place) -> None:
        lost = self._state.rewind_position(partition, place, to)
        if lost is not None:
            _log.warning(
                "channel %r of topic %r moves back to offset %d of partition %d, its end after a power cut, a failed "
                "sync or a restore; %s not acknowledged",
                self._channel.name,
                self._topic.name,
                to[0],
                partition,
                counted(lost, "record beyond it was", "records beyond it were"),
            )
        self.learn(self._state.places())

    def _warn(self, partition: int, lost: int) -> None:
        _log.warning(
            "channel %r of topic %r: %s of partition %d %s removed before being acknowledged",
            self._channel.name,
            self._topic.name,
            counted(lost, "record"),
            partition,
            "was" if lost == 1 else "were",
        )

    def measure(self, addresses: list[Address], max_bytes: int) -> tuple[dict[Address, int], dict[Address, Record]]:
        """The sizes and records at the first addresses, up to and including the one that exceeds `max_bytes`.

        Missing and unreadable records have size 0; `records` deals with them once they are leased.
        """
        sizes: dict[Address, int] = {}
        records: dict[Address, Record] = {}
        # Log order needs the fewest reads, and the order only matters if the records do not all fit.
        in_log_order = sorted(addresses)
        for order in [addresses] if addresses == in_log_order else [in_log_order, addresses]:
            sizes = {}
            records = {}
            left = max_bytes
            for address, record in self._read_each(order):
                if record is not None:
                    records[address] = record
                sizes[address] = size = 0 if record is None else bytes_of(record)
                left -= size
                if left < 0:
                    break
            if len(sizes) == len(addresses):
                break
        return sizes, records

    def _read_each(self, addresses: Sequence[Address]) -> Iterator[tuple[Address, Record | None]]:
        """Lazily reads the record at each address; None if it is missing or unreadable."""
        runs = _ascending_runs(addresses)
        for (partition, offsets), batches in zip(runs, rows_at(self._topic, runs), strict=True):
            reading = self._decoded(batches)
            record = None
            for index, offset in enumerate(offsets):
                if record is None or record.offset < offset:
                    try:
                        record = next(reading, None)
                    except _RAISED_AT_ONCE:
                        raise
                    except READ_ERRORS:
                        # The damage may lie between the offsets, so the rest is tried one by one.
                        reading = self._read_intact(partition, offsets[index:])
                        record = next(reading, None)
                yield (partition, offset), record if record is not None and record.offset == offset else None

    def _read(self, partition: int, offsets: Sequence[int]) -> Iterator[Record]:
        yield from self._decoded(*rows_at(self._topic, [(partition, offsets)]))

    def _decoded(self, batches: Iterator[pa.RecordBatch]) -> Iterator[Record]:
        for batch in batches:
            yield from to_records(self._topic.name, batch, self._topic.schema is None)

    def _read_intact(self, partition: int, offsets: Sequence[int]) -> Iterator[Record]:
        for offset in offsets:
            try:
                yield from self._read(partition, [offset])
            except _RAISED_AT_ONCE:
                raise
            except READ_ERRORS:
                continue

    def records(self, grant: Grant, now: int, measured: Mapping[Address, Record]) -> list[tuple[Record, Lease]]:
        """A grant's records with their leases: redeliveries first, then the rest by partition and offset.

        Unreadable records are deferred by one ack timeout so that they block no others. Their error is raised only if
        there is nothing to return.
        """
        found: list[tuple[Record, Lease]] = []
        error: Exception | None = None
        for partition in sorted({each.partition for each in grant.redelivered}):
            leases = [each for each in grant.redelivered if each.partition == partition]
            holders = {at: lease for lease in leases for at in lease.offsets()}
            if all((partition, at) in measured for at in holders):
                found += [(measured[partition, at], holders[at]) for at in sorted(holders)]
                continue
            try:
                found += self._reread(partition, holders, now)
            except _RAISED_AT_ONCE:
                raise
            except READ_ERRORS as failure:
                error = error or failure
                found += self._reread_each(partition, leases, now)
        fresh: list[tuple[Record, Lease]] = []
        for lease in grant.fresh:
            source = self._live.get(lease.partition) or self._lookaheads[lease.partition]
            fresh += [(record, lease) for record in source.records(lease)]
        if len(grant.fresh) > 1:
            fresh.sort(key=lambda each: (each[0].partition, each[0].offset))
        if error is not None and not found and not fresh:
            raise error
        return found + fresh

    def _reread_each(self, partition: int, leases: Sequence[Lease], now: int) -> list[tuple[Record, Lease]]:
        """Returns the readable records and defers the others."""
        found: list[tuple[Record, Lease]] = []
        for lease in leases:
            mark = Mark(lease.id, lease.attempts, partition, lease.start, 0)
            why = ""
            for offset in lease.offsets():
                try:
                    found += self._reread(partition, {offset: lease}, now)
                except _RAISED_AT_ONCE:
                    raise
                except READ_ERRORS as failure:
                    mark.bits |= 1 << (offset - lease.start)
                    why = why or f"cannot be read: {failure}"
            if mark.bits:
                self._state.requeue([mark], now + self._channel.ack_timeout_us, why, now)
        return found

    def _reread(self, partition: int, holders: dict[int, Lease], now: int) -> list[tuple[Record, Lease]]:
        """Reads the leased offsets and removes them from `holders`. Missing records are counted as lost."""
        found = [(record, holders.pop(record.offset)) for record in self._read(partition, sorted(holders))]
        if holders:
            marks: dict[int, Mark] = {}
            for offset, lease in holders.items():
                mark = marks.setdefault(lease.id, Mark(lease.id, lease.attempts, partition, lease.start, 0))
                mark.bits |= 1 << (offset - lease.start)
            self._requests.lose(self._state, list(marks.values()), now)
            self._warn(partition, len(holders))
        return found


def _ascending_runs(addresses: Sequence[Address]) -> list[tuple[int, list[int]]]:
    """Splits addresses into runs of one partition with ascending offsets."""
    runs: list[tuple[int, list[int]]] = []
    for partition, offset in addresses:
        if runs and runs[-1][0] == partition and runs[-1][1][-1] < offset:
            runs[-1][1].append(offset)
        else:
            runs.append((partition, [offset]))
    return runs
