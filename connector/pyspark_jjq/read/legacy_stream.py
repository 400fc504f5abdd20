"""The streaming reader for Spark 4.0 and 4.1, whose `latestOffset` receives no start and no limit.

Every micro-batch starts where the previous one ended, so the start is unknown only in the first trigger of a run. That
trigger returns the ends of all partitions, and `partitions` checks for data loss when it learns the start.

The adapter has a reader of its own, whose streams work as on later versions.
"""

from collections.abc import Sequence

from pyspark.sql.datasource import InputPartition

from jjq import JjqError, Topic
from pyspark_jjq.errors import message_first
from pyspark_jjq.options.boundaries import Edge, Instant, OffsetsByTopic, TimesByTopic, Version
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import ranges
from pyspark_jjq.read.offsets import INITIAL, StreamOffsets
from pyspark_jjq.read.resuming import ResumingStreamReader
from pyspark_jjq.read.rows import RowFormat
from pyspark_jjq.read.selection_keys import with_selection
from pyspark_jjq.stores import fetch_views, with_retries
from pyspark_jjq.versions import unsupported_option_error

_ENDINGS = {
    Edge: "endingOffsets",
    OffsetsByTopic: "endingOffsets",
    Instant: "endingTimestamp",
    Version: "endingVersion",
    TimesByTopic: "endingOffsetsByTimestamp",
}


def _refuse_limits(options: SourceOptions) -> None:
    limits = {
        "eventTimeOrder": options.event_time_order,
        "maxOffsetsPerTrigger": options.max_offsets_per_trigger,
        "maxBytesPerTrigger": options.max_bytes_per_trigger,
    }
    for name, value in limits.items():
        if value is not None:
            raise unsupported_option_error(name, "4.2")
    if options.ending is not None:
        raise unsupported_option_error(_ENDINGS[type(options.ending)], "4.2")


class LegacyStreamReader(ResumingStreamReader):
    def __init__(self, options: SourceOptions, rows: RowFormat, topics: Sequence[Topic]) -> None:
        _refuse_limits(options)
        super().__init__(options, rows, topics)
        self._last_end: dict[str, object] | None = None
        self._is_first_trigger = True

    @message_first()
    def latestOffset(self) -> dict[str, object]:  # type: ignore[override]
        if self._last_end is None:
            self._last_end = with_retries(self._first_end)
        else:
            self._last_end = self._next_end(self._last_end, limited=True)
            # AvailableNow runs only the first trigger, so that must take a change feed through all corrections.
            if self._is_first_trigger and self._feed.is_in_replaced_topic:
                self._last_end = with_retries(lambda: self._current_end(initial_offsets=None))
        self._is_first_trigger = False
        return self._last_end

    def _first_end(self) -> dict[str, object]:
        """Return the end of a run's first micro-batch, with the offsets at which a new query would start."""
        resume_token = None
        initial_offsets = None
        try:
            resume_token = self._find_resume_token()
            if resume_token is None or resume_token.start is None:
                initial_offsets = self._resolve_boundary(self._starting, end=False).to_json()
        except JjqError as error:  # a restarted query needs no start, and a new one gets the error from initialOffset
            if error.retryable:
                raise
        end = self._current_end(initial_offsets)
        if resume_token is None:
            return end
        return resume_token.added_to(end)

    def _current_end(self, initial_offsets: dict[str, object] | None) -> dict[str, object]:
        """Return the ends of all partitions, which `partitions` checks against the start."""
        views = fetch_views(self.options.path, self.options.selection)
        self._check_rows(views)
        end_offsets = StreamOffsets({name: ranges.edge_positions(view, end=True) for name, view in views.items()})
        end = {**self._corrections.with_versions(end_offsets).to_json(), INITIAL: initial_offsets}
        end = with_selection(end, self.options)
        return self._with_job_options(end)

    @message_first()
    def partitions(self, start: dict[str, object], end: dict[str, object]) -> Sequence[InputPartition]:
        self._last_end = self._last_end or end  # a restart repeats an unfinished micro-batch before its first trigger
        tasks = super().partitions(start, end)
        if tasks and INITIAL in end:  # the first trigger of a run bypasses the limits
            self._limits.restart_delay()
        self._report_progress()
        return tasks
