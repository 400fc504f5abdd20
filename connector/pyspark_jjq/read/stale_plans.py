"""Stops a stream that would join an outdated DataFrame, when `format("jjq")` runs without the adapter.

Spark plans a Python source once, and runs the same tasks in every micro-batch. They cannot read the table anew instead,
because a task is not told whether it belongs to the stream's own plan or to a statement in `foreachBatch`, where a
DataFrame keeps its first use. So in a micro-batch, a plan's first task raises an error if that plan has run before the
micro-batch, and its topics have changed. A DataFrame that `foreachBatch` loads for each micro-batch is not affected,
unless another thread, which lacks the micro-batch's ID, has used it first.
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

_REMEMBERED_PLANS = 1024  # foreachBatch may create new plans in every micro-batch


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
        """Raise InvalidArgument if a micro-batch reuses an earlier plan after its topics have changed."""
        if pyspark.TaskContext.get() is None:
            return
        micro_batch = micro_batch_of_task()
        use = "batch" if micro_batch is None else " ".join(micro_batch)
        first_use = _record_first_use(self.plan_id, use)
        if micro_batch is None or first_use == use:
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


def _record_first_use(plan_id: str, use: str) -> str:
    """Return the name of the first use of a plan in this executor, and record `use` if there is none.

    Any of the executor's Python workers may run the task, so the IDs are in a file, which Spark removes with the
    executor's directory. If two tasks replace it at once, the next micro-batch records the lost plan.
    """
    file = Path(pyspark.SparkFiles.getRootDirectory(), ".jjq-plans")
    lines = []
    with contextlib.suppress(FileNotFoundError):
        lines = file.read_text(encoding="ascii").splitlines()
    for line in lines:
        if line.startswith(plan_id):
            return line.removeprefix(f"{plan_id} ")
    new_file = file.with_name(f"{file.name}-{uuid.uuid4().hex}")
    with contextlib.suppress(OSError):  # a read must not fail because temporary files were cleaned, or a disk is full
        file.parent.mkdir(parents=True, exist_ok=True)
        new_file.write_text("\n".join([*lines[-_REMEMBERED_PLANS:], f"{plan_id} {use}"]), encoding="ascii")
        os.replace(new_file, file)
    return use
