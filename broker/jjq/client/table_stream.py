"""Reads a table whose rows the broker computes."""

from collections.abc import Iterator, Sequence
from typing import Any

import pyarrow as pa
from pyarrow import flight

from jjq import wire
from jjq.client.brokers import BrokerLink
from jjq.client.connection import Connection
from jjq.client.filters import pack_where
from jjq.client.reading import drop_lost_link, next_batch
from jjq.format.projection import output_schema
from jjq.model import TablePart, TableRead
from jjq.scans.change_feed import feed_schema

KEYS_BYTES = 1 << 20  # of the keys in one ticket, which must fit the broker's limit on requests


def read_table(connection: Connection, topic_id: str, request: TableRead) -> Iterator[pa.RecordBatch]:
    """See `TopicLog.read_table`. After a lost connection, it continues from the last row."""
    if any(task.keys is not None for task in request.parts):
        reads = (
            _TicketRead(connection, topic_id, request._replace(parts=tasks))
            for tasks in _split_by_key_bytes(request.parts)
        )
        return (*read.batches() for read in reads)
    return _TicketRead(connection, topic_id, request).batches()


def _split_by_key_bytes(tasks: Sequence[TablePart]) -> Iterator[list[TablePart]]:
    """Yields groups of scan tasks whose keys fit one ticket. A task with too many keys is split."""
    group = list[TablePart]()
    free_bytes = KEYS_BYTES
    for task in tasks:
        keys: list[bytes] = []
        for key in task.keys or ():
            keys.append(key)
            # Each key also takes about 24 bytes for its reference in the ticket.
            if (free_bytes := free_bytes - len(key) - 24) <= 0:
                yield [*group, task._replace(keys=tuple(keys))]
                group = []
                keys = []
                free_bytes = KEYS_BYTES
        if keys or task.keys is None:
            group.append(task._replace(keys=task.keys and tuple(keys)))
    if group:
        yield group


class _TicketRead:
    """Reads one table ticket. The broker plans it at once, and sends an empty batch first."""

    def __init__(self, connection: Connection, topic_id: str, request: TableRead) -> None:
        self._connection = connection
        self._topic_id = topic_id
        self._request = request
        self._metadata = tuple(dict.fromkeys((*request.metadata, "_partition", "_offset")))
        self._open(request.parts)

    def _open(self, tasks: Sequence[TablePart]) -> None:
        fields = {"parts": tasks, "user": wire.pack_schema(self._request.user), "metadata": self._metadata}
        fields |= pack_where(self._request.where)
        ticket = flight.Ticket(wire.encode_request({"table": self._topic_id, **self._request._asdict(), **fields}))

        def begin(client: BrokerLink, _: bool) -> tuple[Any, BrokerLink]:
            stream = client.do_get(ticket, self._connection.options())
            next_batch(stream)  # errors surface only with the first batch
            return stream, client

        self._stream, self._client = self._connection.call_with_retries(begin)

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yields the ticket's rows. After a lost connection, a scan resumes after the last row that it yielded."""
        schema_of = feed_schema if self._request.changes else output_schema
        schema = schema_of(self._request.user, self._request.metadata)
        tasks = self._request.parts
        is_lookup = any(task.keys is not None for task in tasks)
        # A key lookup restarts instead, since the table may have changed. Its rows are buffered until it ends.
        buffered_batches: list[pa.RecordBatch] = []
        while True:
            try:
                batch = next_batch(self._stream)
            except (flight.FlightError, pa.ArrowException, OSError) as error:
                drop_lost_link(self._connection, self._client, error)
                self._open(tasks)
                buffered_batches.clear()
                continue
            if batch is None:
                yield from buffered_batches
                return
            rows = batch.select(schema.names)
            rows = rows if rows.schema == schema else rows.cast(schema)  # nullability may differ
            if is_lookup:
                buffered_batches.append(rows)
            elif len(batch):
                index = [task.partition for task in tasks].index(batch["_partition"][-1].as_py())
                tasks = [tasks[index].after(batch["_offset"][-1].as_py()), *tasks[index + 1 :]]
                yield rows
