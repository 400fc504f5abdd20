"""Arrow batches from the end of a log with little delay, for a connector that handles losses and bases by itself."""

import contextlib
from collections.abc import Iterator, Mapping, Sequence

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.engine.read import LivePartitionRead, PartitionRequest, ReadLoss, WaitingRead
from jjq.errors import JjqError
from jjq.format.sealed import BATCH_BYTES
from jjq.model import LogPosition, Slice
from jjq.storage.context import Context


def tail(
    context: Context,
    topic: Topic,
    places: Mapping[int, LogPosition],
    columns: Sequence[str],
    metadata: Sequence[str],
    seconds: float,
) -> Iterator[tuple[int, LogPosition, list[Slice], pa.RecordBatch]]:
    """For `seconds`, yields each new batch as (partition, position after the batch, slices, batch).

    The slices tell the caller the batch's schema version. They are omitted for a batch from the tail cache if earlier
    slices have shown that version. The iterator ends early at an error or loss, or if the record before a position is
    gone. The caller learns the reason from an ordinary planned read.
    """
    requests = {partition: PartitionRequest(topic, partition, *position) for partition, position in places.items()}
    shown_version = -1
    with WaitingRead(context, seconds) as waiting_read, contextlib.suppress(JjqError):
        while waiting_read.remaining_s:
            for read in waiting_read.read_partitions(list(requests.values()), BATCH_BYTES):
                if not read.has_news():
                    continue
                if 0 < read.next_offset <= read.offsets.start or isinstance(
                    batches := read.batches(columns, metadata), ReadLoss
                ):
                    return
                partition, lineage = read.request.partition, read.offsets.lineage
                slices = (
                    []
                    if isinstance(read, LivePartitionRead) and read.recent_batches[-1].version <= shown_version
                    else read.slices
                )
                shown_version = max(
                    [shown_version, *(log_slice.segment.schema_version for log_slice in slices if log_slice.segment)]
                )
                for batch in batches:
                    yield partition, LogPosition(read.next_offset, lineage), slices, batch
                requests[partition] = PartitionRequest(topic, partition, read.next_offset, lineage)
