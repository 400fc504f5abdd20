"""Stops a stream that would join an outdated DataFrame, when `format("jjq")` runs without the adapter.

Spark plans a Python source once, and runs the same tasks in every micro-batch. They cannot read the table anew instead,
because a task is not told whether it belongs to the stream's own plan or to a statement in `foreachBatch`, where a
DataFrame keeps its first use. So a plan's first task raises an error if an earlier micro-batch has run that plan, and
its topics have changed. A DataFrame that `foreachBatch` loads for each micro-batch is never affected.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import pyspark

from jjq import InvalidArgument
from pyspark_jjq.options.boundaries import LATEST
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.repeated_scans import micro_batch_of_task
from pyspark_jjq.stores import TopicView, fetch_views, with_retries

_REMEMBERED_PLANS = 256  # for each query; foreachBatch may create new plans in every micro-batch


@dataclass(frozen=True)
class PlannedState:
    """Identifies a plan, and the topics and end offsets that it covers."""

    plan_id: str
    digest: str

    @classmethod
    def of(cls, options: SourceOptions, views: Mapping[str, TopicView]) -> PlannedState | None:
        """Return None if the read's options have already said whether it follows later changes."""
        if options.sets_live_read or options.ending not in (None, LATEST) or options.selection.version is not None:
            return None
        return cls(uuid.uuid4().hex, _digest(views))

    def check_in_task(self, options: SourceOptions) -> None:
        """Raise InvalidArgument if a later micro-batch reuses the plan after its topics have changed."""
        micro_batch = micro_batch_of_task()
        if micro_batch is None:
            return
        query_id, batch_id = micro_batch
        if _first_batch_id(query_id, self.plan_id, batch_id) == batch_id:
            return
        if _digest(with_retries(lambda: fetch_views(options.path, options.selection))) != self.digest:
            raise InvalidArgument(
                f"{options.selection} has changed, but without jjq's adapter, each micro-batch gets the rows of the "
                'DataFrame\'s first use. To join the current rows, add .option("liveRead", True) to its read, or call '
                "pyspark_jjq.register(spark). To keep the first rows, set liveRead to False. The checkpoint continues",
                option="liveRead",
            )


def _digest(views: Mapping[str, TopicView]) -> str:
    end_offsets = sorted((view.id, p, bounds.end) for view in views.values() for p, bounds in view.offsets.items())
    return hashlib.sha256(repr(end_offsets).encode()).hexdigest()


def _first_batch_id(query_id: str, plan_id: str, batch_id: str) -> str:
    """Return the first micro-batch in which this executor has run a plan, and record `batch_id` if there is none.

    Any of the executor's Python workers may run the task, so the IDs are in a file, which Spark removes with the
    executor's directory. If two tasks replace it at once, the next micro-batch records the lost plan.
    """
    file = Path(pyspark.SparkFiles.getRootDirectory(), f".jjq-plans-{query_id}")
    lines = []
    with contextlib.suppress(FileNotFoundError):
        lines = file.read_text(encoding="ascii").splitlines()
    for line in lines:
        if line.startswith(plan_id):
            return line.removeprefix(f"{plan_id} ")
    new_file = file.with_name(f"{file.name}-{uuid.uuid4().hex}")
    new_file.write_text("\n".join([*lines[-_REMEMBERED_PLANS:], f"{plan_id} {batch_id}"]), encoding="ascii")
    os.replace(new_file, file)
    return batch_id
