"""Uploads and downloads large objects through a broker, in chunks."""

import hashlib
import tempfile
from collections.abc import Iterator
from typing import IO, Any

import pyarrow as pa
from pyarrow import flight

from jjq import wire
from jjq.access import objects
from jjq.client.brokers import BrokerLink
from jjq.client.put_stream import put_stream
from jjq.client.reading import next_batch
from jjq.client.session import ClientSession
from jjq.columns.schema import RAW_SCHEMA
from jjq.errors import BrokerUnavailable, DamagedSegment
from jjq.model import Position

_IN_MEMORY_BYTES = 8 << 20  # larger downloads go to a temporary file


def push(session: ClientSession, source: objects.ObjectSource, metadata: dict[str, Any]) -> Position:
    """Uploads an object. The broker then pushes its record."""
    return Position(*upload(session, source, metadata))


def upload(session: ClientSession, source: objects.ObjectSource, metadata: dict[str, Any]) -> Any:
    """Sends an object, and returns the broker's reply."""
    connection = session.connection
    # Each message needs one byte for its prefix.
    chunk_bytes = max(1, min(objects.CHUNK_BYTES, session.append_bytes - 1))
    with objects.open_source(source) as stream, connection.next_request_number() as number:
        seekable = stream.seekable()
        start_position = stream.tell() if seekable else 0

        def act(client: BrokerLink, repeated: bool) -> Any:
            if repeated:
                if not seekable:
                    raise BrokerUnavailable(
                        "the connection failed during the upload, and the source cannot be read again; the record may have "
                        "been written",
                        outcome="unknown",
                    )
                stream.seek(start_position)
            command = wire.encode_request({"object": metadata | number.retry_fields(client, repeated)})
            descriptor = flight.FlightDescriptor.for_command(command)
            return wire.decode(
                put_stream(client, descriptor, RAW_SCHEMA, connection.options(), _upload_messages(stream, chunk_bytes))
            )

        return connection.call_with_retries(act, read_only=False, repeatable=False)


def _upload_messages(stream: IO[bytes], max_bytes: int) -> Iterator[pa.Buffer]:
    digest = hashlib.sha256()
    size = 0
    while chunk := objects.read_source(stream, max_bytes):
        digest.update(chunk)
        size += len(chunk)
        yield pa.py_buffer(b"\0" + chunk)
    yield pa.py_buffer(wire.encode({"sha256": digest.hexdigest(), "bytes": size}))


def fetch(session: ClientSession, digest: str) -> IO[bytes]:
    """Downloads and verifies an object, and returns it as an open file."""
    ticket = flight.Ticket(wire.encode_request({"object": digest}))
    # The caller closes the file.
    download = tempfile.SpooledTemporaryFile(max_size=_IN_MEMORY_BYTES)  # noqa: SIM115

    def act(client: BrokerLink, _: bool) -> str:
        download.seek(0)
        download.truncate()
        checksum = hashlib.sha256()
        stream = client.do_get(ticket, session.connection.options())
        while (batch := next_batch(stream)) is not None:
            for value in batch.column(0):
                checksum.update(value.as_buffer())
                download.write(value.as_buffer())
        return checksum.hexdigest()

    try:
        if session.connection.call_with_retries(act) != digest:
            raise DamagedSegment(
                f"the download of object {digest} does not match its hash", path=digest, position=0, lost=None
            )
    except BaseException:
        download.close()
        raise
    download.seek(0)
    return download
