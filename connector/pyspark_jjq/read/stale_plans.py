"""Stops a stream that would join an outdated DataFrame, when `format("jjq")` runs without the adapter.

From 4.1 on, Spark plans a Python source once, and runs the same tasks in every micro-batch. They cannot read the table
anew instead, because a task is not told whether it belongs to the stream's own plan or to a statement in `foreachBatch`,
where a DataFrame keeps its first use. Nor can it tell whether the plan is older than the micro-batch. So in a
micro-batch, a plan's first task raises an error if the topics have changed since the planning.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass

from jjq import InvalidArgument
from pyspark_jjq.options.boundaries import LATEST
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.repeated_scans import micro_batch_of_task
from pyspark_jjq.stores import TopicView, fetch_views, with_retries
from pyspark_jjq.versions import SPARK


@dataclass(frozen=True)
class PlannedState:
    """The topics and end offsets that a plan covers."""

    digest: str

    @classmethod
    def of(cls, options: SourceOptions, views: Mapping[str, TopicView]) -> PlannedState | None:
        """Return None if the read's options have already said whether it follows later changes."""
        if SPARK < (4, 1):  # it plans the source again in each micro-batch
            return None
        if options.sets_live_read or options.ending not in (None, LATEST) or options.selection.version is not None:
            return None
        return cls(_digest(views))

    def check_in_task(self, options: SourceOptions) -> None:
        """Raise InvalidArgument if a micro-batch runs the plan after its topics have changed."""
        if micro_batch_of_task() is None:
            return
        if _digest(with_retries(lambda: fetch_views(options.path, options.selection))) != self.digest:
            raise InvalidArgument(
                f"{options.selection} has changed, but without jjq's adapter, a micro-batch gets the rows of the "
                'DataFrame\'s first use. To join the current rows, add .option("liveRead", True) to its read, or call '
                "pyspark_jjq.register(spark). To keep the first rows, set liveRead to False. The checkpoint continues",
                option="liveRead",
            )


def _digest(views: Mapping[str, TopicView]) -> str:
    end_offsets = sorted((view.id, p, bounds.end) for view in views.values() for p, bounds in view.offsets.items())
    return hashlib.sha256(repr(end_offsets).encode()).hexdigest()
