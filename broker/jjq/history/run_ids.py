"""What a Spark writer adds to a commit's run ID, so that a repeat can be told from other rows with the same number.

It is text within the ID because older versions store that and treat it as any other.
"""

from typing import NamedTuple

from jjq.history.queries import QueryRecord

_FIRST = " jjq.first"
_MICRO_BATCH = " jjq.batch="
_CALL = " jjq.call="
_QUERY = " jjq.query="


class RunId(NamedTuple):
    """The fields of a run ID. An empty string means unknown."""

    run: str
    call: str = ""  # the call of `write_batches` that commits
    is_micro_batch: bool = False  # Spark numbers the batches
    topic_id: str = ""  # the table ID of a micro-batch's target, even if it has no rows
    source: str = ""  # a digest of a micro-batch's source offsets
    is_first: bool = False  # the run's first micro-batch, before which the target may have been renamed or dropped
    query: QueryRecord | None = None

    @classmethod
    def parse(cls, text: str | None) -> RunId:
        """Splits a run ID into its fields. The run is followed by optional query, first, batch and call markers."""
        run_and_batch, _, call = (text or "").partition(_CALL)
        run, batch_marker, batch = run_and_batch.partition(_MICRO_BATCH)
        topic_id, _, source = batch.partition("/")
        is_first = run.endswith(_FIRST)
        run = run.removesuffix(_FIRST)
        plain_run, _, query_text = run.partition(_QUERY)
        query = QueryRecord.from_text(query_text) if query_text else None
        if query is not None:
            run = plain_run
        return cls(run, call, bool(batch_marker), topic_id, source, is_first, query)

    def __str__(self) -> str:
        batch = f"{_MICRO_BATCH}{self.topic_id}/{self.source}" if self.is_micro_batch else ""
        query = "" if self.query is None else _QUERY + self.query.to_text()
        return f"{self.run}{query}{_FIRST if self.is_first else ''}{batch}{self.call and _CALL}{self.call}"


def run_with_call(run_id: str, call: str | None) -> str:
    """A run ID that also names the call of `write_batches` that commits."""
    return str(RunId.parse(run_id)._replace(call=call or ""))
