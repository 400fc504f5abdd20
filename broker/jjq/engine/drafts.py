"""Fills a draft within the engine, for the swaps whose records a client cannot copy itself."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence

import pyarrow as pa

from jjq.api.stage import CommitRequest
from jjq.api.writes.copies import stage_records
from jjq.api.writes.preconditions import Precondition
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

    copies: list[StagedFile] = []
    new_stage, merges = functools.partial(staging.EngineStage, context), any(isinstance(f, MergingFile) for f in files)
    stage_records(new_stage, open_topic(context, draft), batches(), copies, merge_schema=merges)
    staging.commit(context, CommitRequest(copies))
    context.sink.discard(files)
