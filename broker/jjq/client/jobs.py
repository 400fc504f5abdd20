"""The jobs of a store that a broker serves."""

from collections.abc import Sequence

from jjq.api.jobs import ExportRun, JobStats, QuerySource
from jjq.client.session import ClientSession


class RemoteJobs:
    """Implements `Jobs`."""

    def __init__(self, session: ClientSession) -> None:
        self._session = session

    def all(self, topic: str | None) -> list[JobStats]:
        return list(self._session.connection.ask("jobs", topic=topic))

    def retire(self, job_id: str) -> bool:
        return bool(self._session.connection.act("retire_job", job_id=job_id))

    def record_export(self, run: ExportRun) -> None:
        self._session.connection.act("record_export", **run._asdict())

    def record_progress(self, query_id: str, checkpoint: str, source_offsets: Sequence[str]) -> None:
        self._session.connection.act(
            "record_progress", query_id=query_id, checkpoint=checkpoint, source_offsets=list(source_offsets)
        )

    def record_failure(
        self, query_id: str, checkpoint: str, source_offsets: Sequence[str], resumed_writer: str | None
    ) -> None:
        self._session.connection.act(
            "record_failure",
            query_id=query_id,
            checkpoint=checkpoint,
            source_offsets=list(source_offsets),
            resumed_writer=resumed_writer,
        )

    def clear_failure(self, query_id: str, resumed_writer: str | None) -> None:
        self._session.connection.act("clear_failure", query_id=query_id, resumed_writer=resumed_writer)

    def set_failed_start(self, source: QuerySource, query_id: str, start_offsets: str | None) -> None:
        self._session.connection.act(
            "set_failed_start", **source._asdict(), query_id=query_id, start_offsets=start_offsets
        )
