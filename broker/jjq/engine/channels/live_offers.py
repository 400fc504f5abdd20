"""Offers of records that the tail cache has in memory."""

from typing import NamedTuple

from jjq.api.topic import Topic
from jjq.catalog.leases import Lease, Offer
from jjq.columns.deferral import deferred_until
from jjq.columns.records import bytes_of
from jjq.engine.channels.lookahead import key_hash
from jjq.engine.consume.live import live_records
from jjq.model import Record
from jjq.storage.tailing.tail_cache import UnreadTail

_SURPLUS_ROWS = 16  # decoding this many unwanted records costs no more than buffering them


class LiveOffer(NamedTuple):
    """An offer and its records. It serves one lease request."""

    offer: Offer
    offered_records: list[Record]

    def records(self, lease: Lease) -> list[Record]:
        return [self.offered_records[offset - self.offer.start] for offset in lease.offsets()]


def live_offer(topic: Topic, unread: UnreadTail, start: int, wanted_rows: int, *, shared: bool) -> LiveOffer | None:
    """Offers about `wanted_rows` records of the tail cache, from offset `start` on.

    Returns None if they are in a much larger batch. The caller then uses its read-ahead buffers, which cost less.
    """
    partition = unread.offsets.partition
    size = 0
    records: list[Record] = []
    for batch in unread.batches:
        if len(records) >= wanted_rows:
            break
        if batch.end - batch.base_offset > wanted_rows + _SURPLUS_ROWS:
            return None
        batch_records = live_records(topic, partition, batch, None, shared=shared)
        records += batch_records[max(0, start - batch.base_offset) :]
        size += batch_records.size
    offer = Offer(
        partition,
        start,
        start + len(records),
        unread.offsets.lineage,
        {record.offset: due for record in records if record.headers and (due := deferred_until(record.headers))},
        lambda offset: key_hash(records[offset - start].key),
        lambda offset: bytes_of(records[offset - start]),
        size,
    )
    return LiveOffer(offer, records)
