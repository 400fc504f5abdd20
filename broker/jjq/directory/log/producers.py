"""The recent batches of a partition's idempotent producers.

Each such batch is one message, whose field has its producer and sequence number, so they are stored atomically. Whoever
closes the active file copies them to the catalog, before compaction can drop them. The state is therefore the
catalog's rows followed by the active file. Only the producers of that file are in memory, so a roll costs nothing for
those that have gone. All methods need the partition's locks.
"""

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
from jjq.format.sequences import (
    LIFETIME_US,
    REMEMBERED_BATCHES,
    OutOfSequence,
    ProducerBatch,
    find_duplicate,
    from_producer_fields,
)
from jjq.format.stream import StreamReader

BatchesByProducer = dict[int, list[ProducerBatch]]  # by producer


class Screening(NamedTuple):
    """The requests to append, the resent ones with their originals, and the producers' batches after the append."""

    new_requests: list[Request]
    resent_requests: list[tuple[Append, ProducerBatch]]
    updated_batches: BatchesByProducer
    start_offset: int


class PartitionProducers:
    def __init__(self, catalog: Catalog, topic_id: str, partition: int) -> None:
        self._catalog = catalog
        self._topic_id = topic_id
        self._partition = partition
        self._key = {"topic_id": topic_id, "partition": partition}
        self._recent_batches: BatchesByProducer = {}  # of the producers that have a batch in `_file_id`
        self._unsaved_producers: set[int] = set()
        self._file_id = ""
        self._lineage = -1
        self._scanned_to = 0

    def screen_steps(self, active: ActiveFile, requests: Sequence[Request], now: int) -> Steps[Screening]:
        """Sort requests into new and resent batches by their producers' sequence numbers, in append order.

        A request that is out of sequence is refused at once.
        """
        if self._file_id != active.uuid and not self._is_enrolled():
            yield CatalogWrite(self._catalog, lambda tx: tx.run("add_sequenced", **self._key))
            self._begin_file(active)
            self._scanned_to = active.end  # no earlier message can have a sequence number
        self._catch_up(active)
        new_requests: list[Request] = []
        resent_requests = []
        updated_batches = BatchesByProducer()
        offset = active.end
        for request in requests:
            if isinstance(request, Append) and (sequenced := request.sequenced) is not None:
                recent_batches = updated_batches.get(sequenced.producer) or self._get_batches(sequenced.producer)
                try:
                    original_batch = find_duplicate(recent_batches, sequenced, request.rows)
                except OutOfSequence as error:
                    request.refuse(error)
                    continue
                if original_batch is not None:
                    resent_requests.append((request, original_batch))
                    continue
                timestamp = max(now, active.last_ts) if request.stamps is None else request.stamps[0]
                batch = ProducerBatch(sequenced.epoch, sequenced.sequence, request.rows, offset, timestamp, now)
                updated_batches[sequenced.producer] = [*recent_batches, batch][-REMEMBERED_BATCHES:]
            new_requests.append(request)
            offset += request.rows
        return Screening(new_requests, resent_requests, updated_batches, active.end)

    def settle(self, screening: Screening, written_requests: Sequence[Request]) -> None:
        """After an append, give each resent request the result of its original, and remember the new batches.

        If only some requests were written, nothing is remembered, so the next screening reads them from the file.
        """
        failed_requests = screening.new_requests[len(written_requests) :]
        end = screening.start_offset + sum(request.rows for request in written_requests)
        for request, original_batch in screening.resent_requests:
            if failed_requests and original_batch.base >= end:
                request.error = failed_requests[0].error
            else:
                request.timestamp, request.offset = original_batch.timestamp, original_batch.base
        if not failed_requests:
            self._recent_batches |= screening.updated_batches
            self._unsaved_producers.update(screening.updated_batches)
            self._scanned_to = end

    def save_steps(self, closed_file: ActiveFile) -> Steps[None]:
        """Save the batches of a closed file's producers. Call this before the catalog learns that it is closed."""
        if self._file_id == closed_file.uuid or self._is_enrolled():
            with contextlib.suppress(DamagedSegment):  # a damaged file must still be closed
                self._catch_up(closed_file)
            yield from self._save_steps(closed_file.appended_at)

    def _is_enrolled(self) -> bool:
        return self._catalog.driver.row("is_sequenced", **self._key) is not None

    def _catch_up(self, active: ActiveFile) -> None:
        """Read the producers' sequence numbers from the active file's messages that have not been scanned yet."""
        if self._scanned_to > active.end:  # a failed sync has discarded records
            self._file_id, self._unsaved_producers = "", set()
        if self._file_id != active.uuid:
            self._begin_file(active)
        if self._scanned_to == active.end:
            return
        before_blocking()
        with StreamReader(active.directory, active.uuid, pa.schema([])) as reader:
            for entry in reader.batches_from(self._scanned_to):
                if entry.end > active.end:
                    break
                with contextlib.suppress(NotAMessage):  # readers report the damage
                    (field,) = fields_of(reader, [entry])
                    if (sequenced := from_producer_fields(field.producer, field.sequence)) is not None:
                        batch = ProducerBatch(
                            sequenced.epoch,
                            sequenced.sequence,
                            entry.rows,
                            entry.base_offset,
                            entry.min_ts,
                            entry.appended_at,
                        )
                        self._add_batch(sequenced.producer, batch)
        self._scanned_to = active.end

    def _add_batch(self, producer: int, batch: ProducerBatch) -> None:
        earlier_batches = [known_batch for known_batch in self._get_batches(producer) if known_batch.base < batch.base]
        self._recent_batches[producer] = [*earlier_batches, batch][-REMEMBERED_BATCHES:]
        self._unsaved_producers.add(producer)

    def _get_batches(self, producer: int) -> list[ProducerBatch]:
        return self._recent_batches.get(producer) or self._load_batches(producer)

    def _load_batches(self, producer: int) -> list[ProducerBatch]:
        rows = self._catalog.driver.rows("producer_batches", producer=producer, **self._key)
        return [ProducerBatch(*row) for row in rows]

    def _begin_file(self, active: ActiveFile) -> None:
        """Start tracking a new active file, and forget the previous file's producers.

        Release 0.2.0 closes a file without saving its producers' batches, so any that the catalog lacks are saved
        first.
        """
        lineage = self._catalog.partition(self._topic_id, self._partition).lineage
        self._unsaved_producers = {
            producer
            for producer in (self._unsaved_producers if lineage == self._lineage else ())
            if all(batch.base < self._recent_batches[producer][-1].base for batch in self._load_batches(producer))
        }
        if self._unsaved_producers and (topic := self._catalog.topic_by_id(self._topic_id)) and topic.tenure.at:
            # A revert or rename has dropped the earlier batches on purpose.
            self._unsaved_producers = {
                producer
                for producer in self._unsaved_producers
                if self._recent_batches[producer][-1].appended_at >= topic.named_at
            }
        run(self._save_steps(active.appended_at))
        self._recent_batches = {}
        self._file_id, self._lineage, self._scanned_to = active.uuid, lineage, active.base_offset

    def _save_steps(self, now: int) -> Steps[None]:
        """Replace the catalog's recent batches of each unsaved producer, and delete expired batches."""
        if not self._unsaved_producers:
            return
        keys = [self._key | {"producer": producer} for producer in self._unsaved_producers]
        rows = [
            self._key | {"producer": producer} | batch._asdict()
            for producer in self._unsaved_producers
            for batch in self._recent_batches[producer]
        ]

        def save(tx: Statements) -> None:
            tx.run_many("drop_producer_batches", keys)
            tx.run_many("add_producer_batch", rows)
            tx.run("drop_old_producer_batches", before=now - LIFETIME_US)

        yield CatalogWrite(self._catalog, save)
        self._unsaved_producers = set()
