"""Reads tickets. In a cluster, each segment comes from the broker that caches it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pyarrow as pa
from pyarrow import flight

from jjq.base.checks import counted
from jjq.client.address import known_error
from jjq.client.alignment import aligned
from jjq.client.brokers import Link
from jjq.client.connection import Connection
from jjq.client.greenlets import blocking
from jjq.errors import StoreError
from jjq.wire import Range, Ticket


def read_ticket(connection: Connection, ticket: Ticket, schema: pa.Schema) -> Iterator[pa.RecordBatch]:
    """Yields a ticket's batches in order. If a segment's owner fails, the connection's own broker sends the rest."""
    if not (connection.brokers.has_peers and ticket.ranges):
        yield from _read_resuming(connection, ticket, schema)
        return
    for owner, ranges in connection.ask("locate", ticket=ticket.pack()):
        part = replace(ticket, ranges=tuple(Range(*each) for each in ranges))
        rows = 0
        connection.check_open()
        if (peer := connection.brokers.peer(owner)) is not None:
            try:
                stream = peer.do_get(flight.Ticket(part.pack()), connection.options())
                while (batch := next_batch(stream)) is not None:
                    yield batch if batch.schema == schema else batch.cast(schema)
                    rows += batch.num_rows
            except (flight.FlightError, pa.ArrowException, OSError):
                connection.brokers.avoid(owner)
        yield from _read_resuming(connection, part.after(rows), schema)


def _read_resuming(connection: Connection, ticket: Ticket, schema: pa.Schema) -> Iterator[pa.RecordBatch]:
    """Yields a ticket's batches, resuming after a lost connection."""
    rows = 0
    total = sum(each.end - each.start for each in ticket.ranges)
    while rows < total:
        left = ticket.after(rows)

        def begin(client: Link, _: bool, left: Ticket = left) -> tuple[Any, Link, Any]:
            stream = client.do_get(flight.Ticket(left.pack()), connection.options())
            return stream, client, next_batch(stream)  # errors surface only with the first batch

        stream, client, batch = connection.persist(begin)
        while batch is not None:
            # The broker's schema may differ in nullability.
            yield batch if batch.schema == schema else batch.cast(schema)
            rows += batch.num_rows
            try:
                batch = next_batch(stream)
            except (flight.FlightError, pa.ArrowException, OSError) as error:
                known = known_error(error)
                if known is not None and not connection.is_outage(known):
                    raise known from None
                connection.lose(client)
                break
        else:
            if rows < total:
                raise StoreError(f"the broker ended the stream after {rows:,} of {counted(total, 'row')}")


def next_batch(stream: flight.FlightStreamReader) -> pa.RecordBatch | None:
    try:
        return aligned(blocking(stream.read_chunk).data)
    except StopIteration:
        return None
