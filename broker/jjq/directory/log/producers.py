"""The recent batches of a partition's idempotent producers.

Each such batch is one message, whose field has its producer and sequence number, so they are stored atomically. Whoever
closes the active file copies them to the catalog, before compaction can drop them. The state is therefore the
catalog's rows followed by the active file. Only the producers of that file are in memory, so a roll costs nothing for
those that have gone. All methods need the partition's locks.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.base.blocking import before_blocking
from jjq.catalog.base import Catalog
from jjq.catalog.rows import Statements
from jjq.directory.log.active import ActiveFile
from jjq.directory.log.recovery import fields_of
from jjq.directory.log.rounds import CatalogWrite, Steps, run
from jjq.errors import DamagedSegment
from jjq.format.flatbuffers import NotAMessage
from jjq.format.requests import Append, Request
from jjq.format.sequences import LIFETIME_US, REMEMBERED, OutOfSequence, ProducerBatch, find_duplicate, from_mark
from jjq.format.stream import StreamReader
from jjq.model import SWAP

Recent = dict[int, list[ProducerBatch]]  # by producer


class Screened(NamedTuple):
    """The requests to append, the resent ones with their originals, and the producers' batches after the append."""

    new: list[Request]
    resent: list[tuple[Append, ProducerBatch]]
    changed: Recent
    start: int


class Producers:
    def __init__(self, catalog: Catalog, topic_id: str, partition: int) -> None:
        self._catalog = catalog
        self._topic_id = topic_id
        self._partition = partition
        self._key = {"topic_id": topic_id, "partition": partition}
        self._recent: Recent = {}  # of the producers that have a batch in `_file`
        self._unsaved: set[int] = set()
        self._file = ""
        self._lineage = -1
        self._scanned_to = 0

    def screen_steps(self, active: ActiveFile, requests: Sequence[Request], now: int) -> Steps[Screened]:
        """Check requests in the order in which they would be appended, and settle the refused ones."""
        if self._file != active.uuid and not self._is_enrolled():
            yield CatalogWrite(self._catalog, lambda tx: tx.run("add_sequenced", **self._key))
            self._begin(active)
            self._scanned_to = active.end  # no earlier message can have a sequence number
        self._catch_up(active)
        new: list[Request] = []
        resent = []
        changed = Recent()
        offset = active.end
        for request in requests:
            if isinstance(request, Append) and (sequenced := request.sequenced) is not None:
                recent = changed.get(sequenced.producer) or self._batches(sequenced.producer)
                try:
                    original = find_duplicate(recent, sequenced, request.rows)
                except OutOfSequence as error:
                    request.refuse(error)
                    continue
                if original is not None:
                    resent.append((request, original))
                    continue
                stamp = max(now, active.last_ts) if request.stamps is None else request.stamps[0]
                batch = ProducerBatch(sequenced.epoch, sequenced.sequence, request.rows, offset, stamp, now)
                changed[sequenced.producer] = [*recent, batch][-REMEMBERED:]
            new.append(request)
            offset += request.rows
        return Screened(new, resent, changed, active.end)

    def settle(self, screened: Screened, written: Sequence[Request]) -> None:
        """Answer the resent requests after an append. If that was partial, the next check reads the file."""
        failed = screened.new[len(written) :]
        end = screened.start + sum(each.rows for each in written)
        for request, original in screened.resent:
            if failed and original.base >= end:
                request.error = failed[0].error
            else:
                request.timestamp, request.offset = original.timestamp, original.base
        if not failed:
            self._recent |= screened.changed
            self._unsaved.update(screened.changed)
            self._scanned_to = end

    def save_steps(self, closed: ActiveFile) -> Steps[None]:
        """Call before the catalog learns that the file is closed."""
        if self._file == closed.uuid or self._is_enrolled():
            with contextlib.suppress(DamagedSegment):  # a damaged file must still be closed
                self._catch_up(closed)
            yield from self._save_steps(closed.appended_at)

    def _is_enrolled(self) -> bool:
        return self._catalog.driver.row("is_sequenced", **self._key) is not None

    def _catch_up(self, active: ActiveFile) -> None:
        if self._scanned_to > active.end:  # a failed sync has discarded records
            self._file, self._unsaved = "", set()
        if self._file != active.uuid:
            self._begin(active)
        if self._scanned_to == active.end:
            return
        before_blocking()
        with StreamReader(active.directory, active.uuid, pa.schema([])) as reader:
            for entry in reader.batches_from(self._scanned_to):
                if entry.end > active.end:
                    break
                with contextlib.suppress(NotAMessage):  # readers report the damage
                    (field,) = fields_of(reader, [entry])
                    if (mark := from_mark(field.producer, field.sequence)) is not None:
                        batch = ProducerBatch(
                            mark.epoch, mark.sequence, entry.rows, entry.base, entry.min_ts, entry.appended_at
                        )
                        self._add(mark.producer, batch)
        self._scanned_to = active.end

    def _add(self, producer: int, batch: ProducerBatch) -> None:
        earlier = [each for each in self._batches(producer) if each.base < batch.base]
        self._recent[producer] = [*earlier, batch][-REMEMBERED:]
        self._unsaved.add(producer)

    def _batches(self, producer: int) -> list[ProducerBatch]:
        return self._recent.get(producer) or self._stored(producer)

    def _stored(self, producer: int) -> list[ProducerBatch]:
        rows = self._catalog.driver.rows("producer_batches", producer=producer, **self._key)
        return [ProducerBatch(*row) for row in rows]

    def _begin(self, active: ActiveFile) -> None:
        """Forget the previous file's producers, after saving those that version 0.2.0 left out when it closed it."""
        lineage = self._catalog.partition(self._topic_id, self._partition).lineage
        self._unsaved = {
            producer
            for producer in (self._unsaved if lineage == self._lineage else ())
            if all(each.base < self._recent[producer][-1].base for each in self._stored(producer))
        }
        if self._unsaved and (topic := self._catalog.topic_by_id(self._topic_id)) and SWAP in topic.config:
            # A revert or rename has dropped the earlier batches on purpose.
            self._unsaved = {
                producer for producer in self._unsaved if self._recent[producer][-1].appended_at >= topic.named_at
            }
        run(self._save_steps(active.appended_at))
        self._recent = {}
        self._file, self._lineage, self._scanned_to = active.uuid, lineage, active.base

    def _save_steps(self, now: int) -> Steps[None]:
        if not self._unsaved:
            return
        keys = [self._key | {"producer": producer} for producer in self._unsaved]
        rows = [
            self._key | {"producer": producer} | batch._asdict()
            for producer in self._unsaved
            for batch in self._recent[producer]
        ]

        def save(tx: Statements) -> None:
            tx.run_many("drop_producer_batches", keys)
            tx.run_many("add_producer_batch", rows)
            tx.run("drop_old_producer_batches", before=now - LIFETIME_US)

        yield CatalogWrite(self._catalog, save)
        self._unsaved = set()
