"""Uploads over a DoPut stream that has a single reply."""

import contextlib
from collections.abc import Callable, Iterable
from typing import Any

import pyarrow as pa
from pyarrow import flight

from jjq.base.greenlets import has_greenlets
from jjq.client.greenlets import call_blocking


def put_stream(
    client: flight.FlightClient,
    descriptor: flight.FlightDescriptor,
    schema: pa.Schema,
    options: flight.FlightCallOptions,
    messages: Iterable[pa.RecordBatch | pa.Buffer],
) -> pa.Buffer:
    """Opens a DoPut stream, writes batches or metadata to it, and returns the broker's single reply."""
    streams: list[tuple[flight.FlightStreamWriter, flight.FlightMetadataReader]] = []
    is_calling = False

    def close() -> None:
        with contextlib.suppress(flight.FlightError, pa.ArrowException, OSError):
            for writer, _ in streams:
                writer.close()

    def attempt(method: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return method(*arguments)
        except flight.FlightError, pa.ArrowException, OSError:
            for writer, _ in streams:
                writer.close()  # raises the broker's error, if there is one
            raise

    def call(*method_and_arguments: Any) -> Any:
        nonlocal is_calling
        is_calling = True
        result = call_blocking(attempt, *method_and_arguments, cleanup=close)
        is_calling = False
        return result

    try:
        # Open and store the stream in one C call, so that an interrupt cannot lose it.
        call(streams.extend, map(client.do_put, (descriptor,), (schema,), (options,), strict=False))
        writer, reader = streams[0]
        for message in messages:
            call(writer.write_metadata if isinstance(message, pa.Buffer) else writer.write_batch, message)
        call(writer.done_writing)
        reply = call(reader.read)
    except BaseException:
        # An unclosed stream would keep the broker waiting as long as the exception lives, and make Arrow print a
        # warning. A greenlet's call may still be running, and closes the stream when it ends.
        if not (is_calling and has_greenlets()):
            call_blocking(close)
        raise
    call_blocking(writer.close)
    if reply is None:
        raise flight.FlightUnavailableError("the broker ended the stream")
    return reply
