"""The streaming reader for Spark 4.2 and later, which adds admission control and the AvailableNow trigger."""

from pyspark.sql.streaming.datasource import ReadAllAvailable, ReadLimit, ReadMaxRows, SupportsTriggerAvailableNow

from pyspark_jjq.errors import message_first
from pyspark_jjq.read.resuming import ResumingStreamReader


class StreamReader(ResumingStreamReader, SupportsTriggerAvailableNow):
    @message_first()
    def prepareForTriggerAvailableNow(self) -> None:
        self._fix_target()

    def getDefaultReadLimit(self) -> ReadLimit:
        rows = self._limits.max_rows
        return ReadAllAvailable() if rows is None else ReadMaxRows(rows)

    def reportLatestOffset(self) -> dict[str, object] | None:
        """Return the partition ends from the last poll. As in Kafka's source, this makes no new request."""
        return None if self._polled_end_offsets is None else self._polled_end_offsets.to_json()

    @message_first()
    def latestOffset(self, start: dict[str, object], limit: ReadLimit) -> dict[str, object]:
        return self._next_end(start, limited=not isinstance(limit, ReadAllAvailable))
