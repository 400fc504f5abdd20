"""Reads tickets. In a cluster, each segment comes from the broker that caches it."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pyarrow as pa
from pyarrow import flight

from jjq.base.checks import counted
from jjq.client.address import broker_error_of
from jjq.client.brokers import BrokerLink
from jjq.client.connection import Connection
from jjq.client.greenlets import call_blocking
from jjq.errors import StoreError
from jjq.wire import Ticket, TicketRange


def read_ticket(connection: Connection, ticket: Ticket, schema: pa.Schema) -> Iterator[pa.RecordBatch]:
    """Yields a ticket's batches in order. If a segment's owner fails, the connection's own broker sends the rest."""
    if not (connection.brokers.has_peers and ticket.ranges):
        yield from _read_resuming(connection, ticket, schema)
        return
    for owner, ranges in connection.ask("locate", ticket=ticket.pack()):
        owner_ticket = replace(ticket, ranges=tuple(TicketRange(*fields) for fields in ranges))
        rows = 0
        connection.check_open()
        if (peer := connection.brokers.peer(owner)) is not None:
            try:
                stream = peer.do_get(flight.Ticket(owner_ticket.pack()), connection.options())
                while (batch := next_batch(stream)) is not None:
                    yield batch if batch.schema == schema else batch.cast(schema)
                    rows += batch.num_rows
            except flight.FlightError, pa.ArrowException, OSError:
                connection.brokers.avoid(owner)
        yield from _read_resuming(connection, owner_ticket.after(rows), schema)


def _read_resuming(connection: Connection, ticket: Ticket, schema: pa.Schema) -> Iterator[pa.RecordBatch]:
    """Yields a ticket's batches, resuming after a lost connection."""
    rows = 0
    total_rows = sum(offsets.end - offsets.start for offsets in ticket.ranges)
    while rows < total_rows:
        remainder = ticket.after(rows)

        def begin(client: BrokerLink, _: bool, remainder: Ticket = remainder) -> tuple[Any, BrokerLink, Any]:
            stream = client.do_get(flight.Ticket(remainder.pack()), connection.options())
            return stream, client, next_batch(stream)  # errors surface only with the first batch

        stream, client, batch = connection.call_with_retries(begin)
        while batch is not None:
            # The broker's schema may differ in nullability.
            yield batch if batch.schema == schema else batch.cast(schema)
            rows += batch.num_rows
            try:
                batch = next_batch(stream)
            except (flight.FlightError, pa.ArrowException, OSError) as error:
                drop_lost_link(connection, client, error)
                break
        else:
            if rows < total_rows:
                raise StoreError(f"the broker ended the stream after {rows:,} of {counted(total_rows, 'row')}")


def drop_lost_link(connection: Connection, client: BrokerLink, error: Exception) -> None:
    """Prepares to resume a stream that has failed. Raises the broker's error if another attempt would fail too."""
    broker_error = broker_error_of(error)
    if broker_error is not None and not connection.is_outage(broker_error):
        raise broker_error from None
    connection.drop_link(client)


def next_batch(stream: flight.FlightStreamReader) -> pa.RecordBatch | None:
    try:
        return call_blocking(stream.read_chunk).data
    except StopIteration:
        return None
