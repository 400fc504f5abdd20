"""Holds the batches of a transaction's produce requests. Whatever could make the commit fail is refused here."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from jjq.access.by_name import by_name
from jjq.api.topic import Topic
from jjq.errors import TopicDeleted
from jjq.format.requests import Append
from jjq.format.sequences import Sequenced
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.state import Client
from jjq.server.kafka.transactions.coordinator import change, fence_after_failover
from jjq.server.kafka.transactions.transaction import Batch, Held, Transaction
from jjq.server.operations.internals import Spill, StaleSpill, TransactionRow, store_time_us

Write = tuple[Topic, int, Append]


def hold(client: Client, name: str, writes: Sequence[Write]) -> list[KafkaError | None]:
    """Return each write's error, or give it the offset that it gets unless another writer commits first."""
    topics = [topic for topic, _, _ in writes]
    try:
        with client.translated(Code.INVALID_RECORD):
            return by_name(client.state.store.topic, lambda _: _hold(client, name, writes), also_uses=topics)
    except KafkaError as error:
        for topic, _, _ in writes:
            client.state.forget_topic(topic.name)
        if error.code == Code.CORRUPT_MESSAGE:  # the partition is damaged, not the batch
            error.code = Code.KAFKA_STORAGE_ERROR
        return [KafkaError(error.code, error.message)] * len(writes)


def _hold(client: Client, name: str, writes: Sequence[Write]) -> list[KafkaError | None]:
    held = client.state.transactions
    now = store_time_us(client.state.store)
    ends = client.state.store.offsets(sorted({topic.name for topic, _, _ in writes}))
    current = {topic: client.state.topic(topic, offsets.id).row for topic, offsets in ends.items()}
    for topic, _, _ in writes:
        if (found := current.get(topic.name)) is None or not found.stands_for(topic.id):
            raise TopicDeleted(f"topic {topic.name!r} was replaced, renamed or deleted")
        if topic.config.ephemeral:
            raise KafkaError(Code.INVALID_RECORD, "a transaction cannot write to an ephemeral topic, which may vanish")
        if topic.config.retention_segments and client.state.is_local:
            message = "retention_segments would count each transaction as a segment; use retention or retention_bytes"
            raise KafkaError(Code.INVALID_RECORD, message)
    frames = [held.encode(current[topic.name], partition, request, now) for topic, partition, request in writes]
    batches = [
        Batch((topic.name, partition), request.sequenced or Sequenced(-1, -1, 0), request.rows, len(frame.data))
        for (topic, partition, request), frame in zip(writes, frames, strict=True)
    ]
    spills: dict[object, Spill] = {}  # kept across attempts, so that small requests cannot starve an upload

    def step(row: TransactionRow, old: Transaction) -> list[Held | KafkaError]:
        new, results = old.holding(batches, client.state.settings.max_transaction_bytes)
        indexes = [i for i, result in enumerate(results) if isinstance(result, Held) and result.is_new]
        if accepted := [frames[i] for i in indexes]:
            fence_after_failover(client, row, old)
            if (key := (new.serial, *indexes)) not in spills and held.must_spill(row, accepted):
                spills[key] = uploads.enter_context(held.spilled(name, accepted))
            try:
                held.hold_records(new.to_row(row), accepted, spills.get(key))
            except StaleSpill:
                del spills[key]
                raise
        return results

    with contextlib.ExitStack() as uploads:
        results = change(client, name, step)
    for (topic, partition, request), result in zip(writes, results, strict=True):
        if isinstance(result, Held):
            request.offset = ends[topic.name].partitions[partition].end + result.position
            request.timestamp = now
    return [None if isinstance(result, Held) else result for result in results]
