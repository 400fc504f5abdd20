"""Reads records for a channel: new ones to offer for leasing, and those that have been leased."""

import logging
from collections.abc import Iterator, Mapping, Sequence

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.checks import counted
from jjq.catalog.channel_requests import ChannelRequests
from jjq.catalog.channels import ChannelState
from jjq.catalog.leases import Grant, Lease, LeaseBitmap, Offer, RecordAddress
from jjq.columns.records import bytes_of, to_records
from jjq.engine.channels.live_offers import LiveOffer, live_offer
from jjq.engine.channels.lookahead import Lookahead, rows_at
from jjq.engine.channels.removed_records import finish_removed
from jjq.engine.read import PartitionRead, ReadLoss, read
from jjq.engine.redaction_state import RedactionWatch
from jjq.engine.topic_log import context_of, log_reader
from jjq.errors import ChannelNotFound, JjqError, ObjectStoreUnavailable, StoreClosed, StoreError, TopicDeleted
from jjq.model import ChannelRow, LogPosition, Record
from jjq.storage.tailing.tail_cache import Wait

FATAL_ERRORS = (TopicDeleted, ChannelNotFound, StoreClosed)  # errors that end the consumer
READ_ERRORS = (JjqError, OSError, pa.ArrowException)  # errors that may affect only one partition or record
# An outage is no fault of a record. It must neither cost a delivery attempt nor be retried for each record.
_RAISED_AT_ONCE = (*FATAL_ERRORS, ObjectStoreUnavailable)
_OFFER_BYTES = 8 << 20  # read ahead even for a smaller byte limit, since offers only know an upper bound
_ORDERED_ROWS = 64  # the least that an ordered channel is offered from memory, because it may have to park most
_log = logging.getLogger("jjq.channel")


class ChannelReader:
    """For one thread at a time. Records lost to retention or a power cut are skipped, counted and logged.

    A channel that is behind a base gets the base's remaining rows; see `engine/bases.py`.
    """

    def __init__(self, topic: Topic, channel: ChannelRow, state: ChannelState, requests: ChannelRequests) -> None:
        self._topic = topic
        self._channel = channel
        self._state = state
        self._requests = requests
        self._lookaheads: list[Lookahead] = []
        self._positions: dict[int, LogPosition] = {}  # as last read from the catalog
        self._first_partition = 0  # the partition to try first; rotates for fairness
        self._redactions = RedactionWatch(topic)
        self._tail_caches = context_of(topic).tail_caches
        self._cache = context_of(topic).hot.decoded
        self._offered_lookaheads: list[Lookahead] = []  # in the current dispatch
        self._live_offers: dict[int, LiveOffer] = {}  # by partition, if the last offers came from the tail cache
        self._end_positions: dict[int, LogPosition] | None = None  # likewise
        self._has_buffers = False

    def update_positions(self, positions: Mapping[int, LogPosition]) -> bool:
        """Updates the channel's positions. Returns whether they include new partitions."""
        self._positions.update(positions)
        known_count = len(self._lookaheads)
        if len(self._positions) == known_count:
            return False
        self._lookaheads += [Lookahead(self._topic, partition) for partition in sorted(self._positions)[known_count:]]
        self._topic.catch_up()
        return True

    def drop_buffers(self) -> None:
        """Frees the read-ahead buffers."""
        for lookahead in self._lookaheads:
            lookahead.forget()
        self._live_offers = {}
        self._has_buffers = False

    def end_dispatch(self) -> None:
        """Frees the buffers that the dispatch has used up."""
        while self._offered_lookaheads:
            lookahead = self._offered_lookaheads.pop()
            if not lookahead.rows_from(self._positions[lookahead.partition]):
                lookahead.forget()
        self._live_offers = {}

    def count_unfetched(self, offers: Sequence[Offer]) -> int:
        """The number of offered records that the channel has not yet fetched."""
        return sum([len(offer.offsets_from(self._positions[offer.partition].offset)) for offer in offers])

    @property
    def is_live(self) -> bool:
        """Whether the last offers came from the tail cache."""
        return self._end_positions is not None

    def is_at_end(self) -> bool:
        """Whether the channel is known to have fetched all that existed at the last offers."""
        return self._end_positions == self._positions

    def _has_buffered_rows(self) -> bool:
        return self._has_buffers and any(
            lookahead.rows_from(self._positions[lookahead.partition]) for lookahead in self._lookaheads
        )

    def live_offers(self, wanted_rows: int, wait: Wait, *, shared: bool) -> list[Offer] | None:
        """Returns offers of about `wanted_rows` records from the tail cache, or None if the log must be read.

        With `shared`, all consumers get the same `Record` objects, so none may modify them.
        """
        self._live_offers = {}
        self._end_positions = None
        if self._has_buffered_rows():
            return None
        topic = self._topic
        row = self._topic.row
        positions = self._positions
        order = [*range(self._first_partition, len(positions)), *range(self._first_partition)]
        tails = self._tail_caches.find_unread([(row, partition, *positions[partition]) for partition in order], wait)
        wanted_rows = max(wanted_rows, _ORDERED_ROWS) if self._channel.ordered else wanted_rows
        offers = {}
        end_positions = positions.copy()
        for partition, unread in zip(order, tails, strict=True):
            if unread is None:
                return None
            if not unread.batches:
                continue
            offset, lineage = positions[partition]
            end_positions[partition] = LogPosition(unread.offsets.end, lineage)
            if wanted_rows > 0:
                if (offer := live_offer(topic, unread, offset, wanted_rows, shared=shared)) is None:
                    return None
                offers[partition], wanted_rows = offer, wanted_rows - len(offer.offered_records)
        if self._has_buffers:
            self.drop_buffers()
        if offers:
            self._first_partition = (next(iter(offers)) + 1) % len(positions)
        self._live_offers = offers
        self._end_positions = end_positions
        return [live_offer.offer for live_offer in offers.values()]

    def offers(self, wanted_rows: int, max_bytes: int, wait: Wait | None) -> tuple[list[Offer], Exception | None]:
        """Offers from enough partitions to cover `wanted_rows` records, and the first error of any partition."""
        if self._redactions.is_due() and self._redactions.must_drop_buffers(self._has_buffered_rows()):
            self.drop_buffers()
        self._live_offers = {}
        self._end_positions = None
        self._has_buffers = True
        offers: list[Offer] = []
        error: Exception | None = None
        rows = size = 0
        count = len(self._lookaheads)
        order = self._lookaheads[self._first_partition :] + self._lookaheads[: self._first_partition]
        reads_by_partition: dict[int, PartitionRead] | None = None
        # An ordered channel needs surplus records, because it delivers only one record of a key at a time.
        if self._channel.ordered:
            wanted_rows *= log_reader(self._topic).source.read_ahead.ordered_surplus
        step = 0
        while step < len(self._lookaheads):  # reading may discover new partitions, which go last
            lookahead = order[step] if step < count else self._lookaheads[step]
            step += 1
            is_short = lookahead.rows_from(self._positions[lookahead.partition]) < wanted_rows - rows
            if is_short and reads_by_partition is None:
                allowed_bytes = self._cache.read_ahead_bytes()
                requests = [
                    later_lookahead.next_request(self._positions[later_lookahead.partition], wanted_rows, allowed_bytes)
                    for later_lookahead in order[step - 1 :]
                ]
                try:
                    reads = read(requests, _OFFER_BYTES, max_rows=wanted_rows - rows, wait=wait)
                    reads_by_partition = {pending_read.request.partition: pending_read for pending_read in reads}
                except StoreError:
                    if not offers:
                        raise
                    break
            try:
                if is_short and not self._read_ahead(
                    lookahead, (reads_by_partition or {}).get(lookahead.partition), wanted_rows
                ):
                    continue
            except FATAL_ERRORS:
                raise
            except READ_ERRORS as failure:
                error = error or failure
                continue
            offers.append(lookahead.offer())
            self._offered_lookaheads.append(lookahead)
            rows += lookahead.rows_from(self._positions[lookahead.partition])
            size += offers[-1].max_bytes
            if rows >= wanted_rows or size >= max(max_bytes, _OFFER_BYTES):
                break
        self._first_partition = (self._first_partition + 1) % count
        return offers, error

    def _read_ahead(self, lookahead: Lookahead, pending_read: PartitionRead | None, wanted_rows: int) -> bool:
        """Fills `lookahead` from the channel's position. Returns False at the end of the partition.

        `pending_read` is used if it starts at that position. If records were lost or the lineage has changed, the
        position is corrected and the read is repeated.
        """
        partition = lookahead.partition
        while True:
            position = offset, lineage = self._positions[partition]
            if pending_read is None or (pending_read.request.offset, pending_read.request.lineage) != position:
                pending_read = PartitionRead(
                    lookahead.next_request(position, wanted_rows, self._cache.read_ahead_bytes())
                )
            outcome: pa.RecordBatch | ReadLoss | None = pending_read.find_loss()
            if outcome is None and pending_read.offsets.lineage <= lineage:
                if lookahead.rows_from(position) >= pending_read.offsets.end - offset:
                    return offset < pending_read.offsets.end
                outcome = pending_read.read()
            newest_lineage = max(lineage, pending_read.offsets.lineage)
            pending_read = None
            if outcome is None:
                self._move_position(partition, position, LogPosition(offset, newest_lineage), 0)
            elif not isinstance(outcome, ReadLoss):
                lookahead.fill(position, outcome)
                return True
            elif outcome.kind == "rewound":
                self._move_back(partition, position, LogPosition(outcome.error.earliest, newest_lineage))
            else:
                self._move_position(
                    partition, position, LogPosition(outcome.error.earliest, newest_lineage), outcome.error.lost
                )

    def _move_position(self, partition: int, position: LogPosition, new_position: LogPosition, lost_count: int) -> None:
        if self._state.skip_lost(partition, position, new_position, lost_count) and lost_count:
            self._warn_of_loss(partition, lost_count)
        self.update_positions(self._state.fetch_positions())

    def _move_back(self, partition: int, position: LogPosition, new_position: LogPosition) -> None:
        lost_count = self._state.rewind_position(partition, position, new_position)
        if lost_count is not None:
            _log.warning(
                "channel %r of topic %r moves back to offset %d of partition %d, its end after a power cut, a failed "
                "sync or a restore; %s not acknowledged",
                self._channel.name,
                self._topic.name,
                new_position.offset,
                partition,
                counted(lost_count, "record beyond it was", "records beyond it were"),
            )
        self.update_positions(self._state.fetch_positions())

    def _warn_of_loss(self, partition: int, lost_count: int) -> None:
        _log.warning(
            "channel %r of topic %r: %s of partition %d %s removed before being acknowledged",
            self._channel.name,
            self._topic.name,
            counted(lost_count, "record"),
            partition,
            "was" if lost_count == 1 else "were",
        )

    def measure(
        self, addresses: list[RecordAddress], max_bytes: int
    ) -> tuple[dict[RecordAddress, int], dict[RecordAddress, Record]]:
        """Reads the records at `addresses` until they exceed `max_bytes`, and returns their sizes and the records.

        The record that exceeds the limit is included. Missing and unreadable records have size 0; the `records` method
        handles them once they are leased.
        """
        sizes: dict[RecordAddress, int] = {}
        records: dict[RecordAddress, Record] = {}
        # Try log order first, which needs the fewest reads. If the records do not all fit, use the caller's order.
        in_log_order = sorted(addresses)
        for order in [addresses] if addresses == in_log_order else [in_log_order, addresses]:
            sizes = {}
            records = {}
            remaining_bytes = max_bytes
            for address, record in self._read_each(order):
                if record is not None:
                    records[address] = record
                sizes[address] = size = 0 if record is None else bytes_of(record)
                remaining_bytes -= size
                if remaining_bytes < 0:
                    break
            if len(sizes) == len(addresses):
                break
        return sizes, records

    def _read_each(self, addresses: Sequence[RecordAddress]) -> Iterator[tuple[RecordAddress, Record | None]]:
        """Lazily reads the record at each address; None if it is missing or unreadable."""
        runs = _ascending_runs(addresses)
        for (partition, offsets), batches in zip(runs, rows_at(self._topic, runs), strict=True):
            records = self._decode_batches(batches)
            record = None
            for index, offset in enumerate(offsets):
                if record is None or record.offset < offset:
                    try:
                        record = next(records, None)
                    except _RAISED_AT_ONCE:
                        raise
                    except READ_ERRORS:
                        # The damage may lie between the offsets, so the rest is tried one by one.
                        records = self._read_intact(partition, offsets[index:])
                        record = next(records, None)
                yield (partition, offset), record if record is not None and record.offset == offset else None

    def _read(self, partition: int, offsets: Sequence[int]) -> Iterator[Record]:
        yield from self._decode_batches(*rows_at(self._topic, [(partition, offsets)]))

    def _decode_batches(self, batches: Iterator[pa.RecordBatch]) -> Iterator[Record]:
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

    def records(
        self, grant: Grant, now: int, measured_records: Mapping[RecordAddress, Record]
    ) -> list[tuple[Record, Lease]]:
        """A grant's records with their leases: redeliveries first, then the rest by partition and offset.

        Unreadable records are deferred by one ack timeout so that they block no others. Their error is raised only if
        there is nothing to return.
        """
        redeliveries: list[tuple[Record, Lease]] = []
        error: Exception | None = None
        for partition in sorted({lease.partition for lease in grant.redelivered_leases}):
            leases = [lease for lease in grant.redelivered_leases if lease.partition == partition]
            leases_by_offset = {offset: lease for lease in leases for offset in lease.offsets()}
            if all((partition, offset) in measured_records for offset in leases_by_offset):
                redeliveries += [
                    (measured_records[partition, offset], leases_by_offset[offset])
                    for offset in sorted(leases_by_offset)
                ]
                continue
            try:
                redeliveries += self._reread(partition, leases_by_offset, now)
            except _RAISED_AT_ONCE:
                raise
            except READ_ERRORS as failure:
                error = error or failure
                redeliveries += self._reread_each(partition, leases, now)
        first_deliveries: list[tuple[Record, Lease]] = []
        for lease in grant.fresh_leases:
            source = self._live_offers.get(lease.partition) or self._lookaheads[lease.partition]
            first_deliveries += [(record, lease) for record in source.records(lease)]
        if len(grant.fresh_leases) > 1:
            first_deliveries.sort(key=lambda pair: (pair[0].partition, pair[0].offset))
        if error is not None and not redeliveries and not first_deliveries:
            raise error
        return redeliveries + first_deliveries

    def _reread_each(self, partition: int, leases: Sequence[Lease], now: int) -> list[tuple[Record, Lease]]:
        """Returns the readable records and defers the others."""
        redeliveries: list[tuple[Record, Lease]] = []
        for lease in leases:
            bitmap = LeaseBitmap(lease.id, lease.attempts, partition, lease.start, 0)
            reason = ""
            for offset in lease.offsets():
                try:
                    redeliveries += self._reread(partition, {offset: lease}, now)
                except _RAISED_AT_ONCE:
                    raise
                except READ_ERRORS as failure:
                    bitmap.bits |= 1 << (offset - lease.start)
                    reason = reason or f"cannot be read: {failure}"
            if bitmap.bits:
                self._state.requeue([bitmap], now + self._channel.ack_timeout_us, reason, now)
        return redeliveries

    def _reread(self, partition: int, leases_by_offset: dict[int, Lease], now: int) -> list[tuple[Record, Lease]]:
        """Reads the leased offsets and removes them from `leases_by_offset`. Missing records are finished."""
        redeliveries = [
            (record, leases_by_offset.pop(record.offset)) for record in self._read(partition, sorted(leases_by_offset))
        ]
        if leases_by_offset:
            lost_count = finish_removed(self._topic, self._requests, self._state, partition, leases_by_offset, now)
            if lost_count:
                self._warn_of_loss(partition, lost_count)
        return redeliveries


def _ascending_runs(addresses: Sequence[RecordAddress]) -> list[tuple[int, list[int]]]:
    """Splits addresses into runs of one partition with ascending offsets."""
    runs: list[tuple[int, list[int]]] = []
    for partition, offset in addresses:
        if runs and runs[-1][0] == partition and runs[-1][1][-1] < offset:
            runs[-1][1].append(offset)
        else:
            runs.append((partition, [offset]))
    return runs
