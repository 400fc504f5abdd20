"""Encodes rows as the attachments that TaskReads.java reads."""

from collections.abc import Iterable, Iterator

import pyarrow as pa

_MESSAGE_BYTES = 1 << 20  # a message is copied twice, which is faster within the CPU's cache
_MESSAGE_ROWS = 1 << 15  # Spark notices a cancellation only between batches


def encode_rows(batches: Iterable[pa.RecordBatch], *, columnar: bool) -> Iterator[pa.Buffer]:
    for batch in filter(len, batches):
        message_count = max(1, batch.nbytes // _MESSAGE_BYTES)
        message_rows = min(_MESSAGE_ROWS, -(-len(batch) // message_count))
        for start in range(0, len(batch), message_rows):
            rows = batch.slice(start, message_rows)
            yield rows.serialize() if columnar else _encode_ipc_stream(rows)


def _encode_ipc_stream(batch: pa.RecordBatch) -> pa.Buffer:
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, batch.schema) as stream:
        stream.write_batch(batch)
    return sink.getvalue()
