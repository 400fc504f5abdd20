"""Arrow batches from the end of a log with little delay, for a connector that handles losses and bases by itself."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.engine.read import LivePart, Loss, WaitingRead, Wanted
from jjq.errors import JjqError
from jjq.format.sealed import BATCH_BYTES
from jjq.model import Place, Slice
from jjq.storage.context import Context


def tail(
    context: Context,
    topic: Topic,
    places: Mapping[int, Place],
    columns: Sequence[str],
    metadata: Sequence[str],
    seconds: float,
) -> Iterator[tuple[int, Place, list[Slice], pa.RecordBatch]]:
    """For `seconds`, yields each batch with its partition, the place after it and its plan.

    The plan shows the batch's schema, so it is empty for a live batch whose schema an earlier plan has shown.

    It ends early at an error or loss, or if the record before a place is gone. A planned read then tells the reason.
    """
    wanted = {partition: Wanted(topic, partition, *place) for partition, place in places.items()}
    version = -1
    with WaitingRead(context, seconds) as reading, contextlib.suppress(JjqError):
        while reading.left_s:
            for part in reading.parts(list(wanted.values()), BATCH_BYTES):
                if not part.has_news():
                    continue
                if 0 < part.position <= part.offsets.start or isinstance(
                    found := part.batches(columns, metadata), Loss
                ):
                    return
                partition, lineage = part.wanted.partition, part.offsets.lineage
                slices = [] if isinstance(part, LivePart) and part.recent[-1].version <= version else part.slices
                version = max([version, *(each.segment.schema_version for each in slices if each.segment)])
                for batch in found:
                    yield partition, (part.position, lineage), slices, batch
                wanted[partition] = Wanted(topic, partition, part.position, lineage)
