"""Buffers the batches of a transaction's produce requests. Whatever could make the commit fail is refused here."""

import contextlib
from collections.abc import Sequence

from jjq.access.by_name import by_name
from jjq.api.topic import Topic
from jjq.errors import TopicDeleted
from jjq.format.requests import Append
from jjq.format.sequences import ProducerSequence
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.state import Client
from jjq.server.kafka.transactions.coordinator import change_transaction, fence_after_failover
from jjq.server.kafka.transactions.transaction import BufferedBatch, Transaction, TransactionBatch
from jjq.server.operations.internals import SpilledChunk, StaleSpill, TransactionRow, store_time_us

type Write = tuple[Topic, int, Append]


def buffer_in_transaction(client: Client, name: str, writes: Sequence[Write]) -> list[KafkaError | None]:
    """Buffer writes in a transaction, and return the error of each, or None.

    An accepted write is given the offset that it will have unless another writer commits first.
    """
    topics = [topic for topic, _, _ in writes]
    try:
        with client.translate_errors(Code.INVALID_RECORD):
            return by_name(client.state.store.topic, lambda _: _buffer_writes(client, name, writes), also_uses=topics)
    except KafkaError as error:
        for topic, _, _ in writes:
            client.state.forget_topic(topic.name)
        if error.code == Code.CORRUPT_MESSAGE:  # the partition is damaged, not the batch
            error.code = Code.KAFKA_STORAGE_ERROR
        return [KafkaError(error.code, error.message)] * len(writes)


def _buffer_writes(client: Client, name: str, writes: Sequence[Write]) -> list[KafkaError | None]:
    """Add writes to the transaction `name`, and return each write's error or None.

    Raises if a topic was replaced or cannot take part in transactions.
    """
    transactions = client.state.transactions
    now = store_time_us(client.state.store)
    topic_offsets = client.state.store.offsets(sorted({topic.name for topic, _, _ in writes}))
    topic_rows = {topic: client.state.topic(topic, offsets.id).row for topic, offsets in topic_offsets.items()}
    for topic, _, _ in writes:
        if (topic_row := topic_rows.get(topic.name)) is None or not topic_row.stands_for(topic.id):
            raise TopicDeleted(f"topic {topic.name!r} was replaced, renamed or deleted")
        if topic.config.ephemeral:
            raise KafkaError(Code.INVALID_RECORD, "a transaction cannot write to an ephemeral topic, which may vanish")
        if topic.config.retention_segments and client.state.is_local:
            message = "retention_segments would count each transaction as a segment; use retention or retention_bytes"
            raise KafkaError(Code.INVALID_RECORD, message)
    frames = [
        transactions.encode(topic_rows[topic.name], partition, request, now) for topic, partition, request in writes
    ]
    batches = [
        TransactionBatch(
            (topic.name, partition), request.sequenced or ProducerSequence(-1, -1, 0), request.rows, len(frame.data)
        )
        for (topic, partition, request), frame in zip(writes, frames, strict=True)
    ]
    # Frames too large for the catalog are spilled to storage. A spill is reused when a conflict repeats the attempt, so
    # that a stream of small requests cannot starve a slow upload.
    spills: dict[object, SpilledChunk] = {}

    def buffer_batches(row: TransactionRow, old_state: Transaction) -> list[BufferedBatch | KafkaError]:
        """Apply the batches to the transaction's state, save the new ones, and return each batch's outcome."""
        new_state, outcomes = old_state.with_batches(batches, client.state.settings.max_transaction_bytes)
        indexes = [i for i, outcome in enumerate(outcomes) if isinstance(outcome, BufferedBatch) and outcome.is_new]
        if new_frames := [frames[i] for i in indexes]:
            fence_after_failover(client, row, old_state)
            if (key := (new_state.serial, *indexes)) not in spills and transactions.must_spill(row, new_frames):
                spills[key] = uploads.enter_context(transactions.spill_frames(name, new_frames))
            try:
                transactions.add_records(new_state.to_row(row), new_frames, spills.get(key))
            except StaleSpill:
                del spills[key]
                raise
        return outcomes

    with contextlib.ExitStack() as uploads:
        outcomes = change_transaction(client, name, buffer_batches)
    for (topic, partition, request), outcome in zip(writes, outcomes, strict=True):
        if isinstance(outcome, BufferedBatch):
            request.offset = topic_offsets[topic.name].partitions[partition].end + outcome.position
            request.timestamp = now
    return [None if isinstance(outcome, BufferedBatch) else outcome for outcome in outcomes]
