"""Fills a draft within the engine, for the swaps whose records a client cannot copy itself."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator, Sequence

import pyarrow as pa

from jjq.api.read_point import ReadPoint, last_emptied
from jjq.api.stage import CommitRequest
from jjq.api.writes.copies import Records, stage_records
from jjq.api.writes.partial_swap import warn_of_retention
from jjq.api.writes.preconditions import Precondition
from jjq.api.writes.restoring import too_early
from jjq.engine.topic_log import open_topic
from jjq.engine.write import staging
from jjq.model import MergingFile, StagedFile, TopicRow, visible_name
from jjq.storage.context import Context
from jjq.storage.stage_writer import read_staged


def add_staged(context: Context, draft: TopicRow, files: Sequence[StagedFile]) -> None:
    """Appends the rows of files that were staged for the topic that the draft replaces, and discards the files."""
    old = context.catalog.topic(visible_name(draft.name))
    if old is None or any(file.topic_id != old.id for file in files):
        raise Precondition.SAME_TOPIC.failed(visible_name(draft.name))
    metadata = context.metadata(old.id)

    def batches() -> Iterator[pa.RecordBatch]:
        for file in files:
            for batch in read_staged(context.sink, metadata, metadata.staged_schema(file).names, file).to_batches():
                yield batch.append_column("_partition", pa.repeat(file.partition, len(batch)))

    _fill(context, draft, batches(), merge_schema=any(isinstance(file, MergingFile) for file in files))
    context.sink.discard(files)


def add_earlier(context: Context, draft: TopicRow, point: ReadPoint) -> None:
    """Copies the records that a topic has before a point."""
    topic = open_topic(context, context.topic_row(point.topic_id))
    offsets = topic.offsets()
    places = {bounds.partition: (0, bounds.lineage) for bounds in offsets} | dict(enumerate(point.places))
    if point.emptied_at != last_emptied(topic.row) or any(
        bounds.start > places[bounds.partition][0] for bounds in offsets
    ):
        raise too_early(topic, "records were removed from it")
    _fill(context, draft, Records(topic, places).read_whole())
    warn_of_retention(topic)


def _fill(context: Context, draft: TopicRow, batches: Iterable[pa.RecordBatch], *, merge_schema: bool = False) -> None:
    files: list[StagedFile] = []
    new_stage = functools.partial(staging.EngineStage, context)
    stage_records(new_stage, open_topic(context, draft), batches, files, merge_schema=merge_schema)
    staging.commit(context, CommitRequest(files))
