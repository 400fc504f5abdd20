"""Finds the rows that a topic cannot store, and either sets them aside as dead letters or reports the first one.

The library checks a batch as a whole. So a refused batch is halved until single rows remain, with the same checks.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

import pyarrow as pa

from jjq import InvalidArgument, JjqError, RecordTooLarge, SchemaMismatch, TopicNotFound
from jjq.api.produce.checking_stage import CheckingStage
from jjq.model import visible_name
from pyspark_jjq.write.dead_letters import DeadLetterSource, stage_dead_letters, takes_dead_letters, topic_of_row
from pyspark_jjq.write.destination import Destination, Staging

_ROW_ERRORS = (InvalidArgument, TopicNotFound)  # a row can name a missing topic
_MAX_LINEAR_SEARCH_ROWS = 8  # this many rows cost less to check one by one than to halve


class BadRow(NamedTuple):
    position: int
    error: JjqError


def stage_rows(
    target: Destination, staging: Staging, batch: pa.RecordBatch, task: int, dead_letter_source: DeadLetterSource
) -> None:
    """Stage a non-empty batch. Rows that cannot be stored go to the deadLetter topic, or else fail the write."""
    if target.options.dead_letter is not None:
        batch = without_bad_rows(target, staging, batch, dead_letter_source)
        if not len(batch):
            return
    try:
        target.write(staging, batch, task)
    except _ROW_ERRORS as error:
        row_error = _explain_error(target, staging, batch, error)
        if row_error is None:
            raise
        raise row_error from None


def without_bad_rows(
    target: Destination, staging: Staging, batch: pa.RecordBatch, dead_letter_source: DeadLetterSource
) -> pa.RecordBatch:
    """Stage the rows that cannot be stored as dead letters, and return the other rows.

    Call this before writing the batch, because a refused write could end the stage.
    """
    reasons = {}
    for bad_row in _find_bad_rows(target, staging, batch):
        reasons[bad_row.position] = _refusal_reason(bad_row.error, batch.slice(bad_row.position, 1))
    if not reasons:
        return batch
    stage_dead_letters(target, staging, batch.take(list(reasons)), list(reasons.values()), dead_letter_source)
    return batch.filter([position not in reasons for position in range(len(batch))])


def _find_bad_rows(target: Destination, staging: Staging, batch: pa.RecordBatch) -> Iterator[BadRow]:
    """Yield the rows that the topic refuses, in order, by checking ever smaller ranges of the batch.

    Nothing is yielded if even an empty batch is refused, because the columns or the topic are then at fault.
    """
    stage = CheckingStage(staging.store, topics=staging.topics)

    def find_error(start: int, end: int) -> JjqError | None:
        rows = batch
        if end - start < len(batch):  # a slice of a list column would still have the other rows' elements
            rows = pa.concat_batches([batch.slice(start, end - start)])
        try:
            target.write(Staging(staging.store, stage, topics=staging.topics), rows, 0)
        except _ROW_ERRORS as error:
            return error
        return None

    def search_rows(start: int, end: int, error: JjqError) -> Iterator[BadRow]:
        """Yield the bad rows in a range that has failed with `error`."""
        count = end - start
        if count == 1:
            yield BadRow(start, error)
            return
        step = 1 if count <= _MAX_LINEAR_SEARCH_ROWS else (count + 1) // 2
        for range_start in range(start, end, step):
            range_end = min(range_start + step, end)
            range_error = find_error(range_start, range_end)
            if range_error is not None:
                yield from search_rows(range_start, range_end, range_error)

    error = find_error(0, len(batch))
    if error is not None and find_error(0, 0) is None:
        yield from search_rows(0, len(batch), error)


def _refusal_reason(error: JjqError, row: pa.RecordBatch) -> str:
    """Return why a row was refused, without the hint."""
    hint = error.details.get("hint", {}).get("python")
    reason = error.message.removesuffix(f"; {hint}")
    if isinstance(error, RecordTooLarge):
        largest_column = max(row.schema.names, key=lambda name: row[name].nbytes)
        return f"{reason}, and its largest column is {largest_column!r}"
    return reason


def _explain_error(target: Destination, staging: Staging, batch: pa.RecordBatch, error: JjqError) -> JjqError | None:
    """Reword an error about a row for a Spark user, or return None if the error is not about a row.

    The new error names the topic, and omits the row's index in the Arrow batch, which the user never sees.
    """
    bad_row = None
    if takes_dead_letters(target):
        bad_row = next(_find_bad_rows(target, staging, batch), None)
    if bad_row is not None:
        row = batch.slice(bad_row.position, 1)
        hints = bad_row.error.details.get("hint", {})
        hint = hints.get("spark", hints.get("python"))
        problem = "; ".join(filter(None, [_refusal_reason(bad_row.error, row), hint]))
        advice = 'To set such rows aside and write the others, add .option("deadLetter", "TOPIC")'
        return _row_error(bad_row.error, topic_of_row(target, row), f"{problem}. {advice}")
    if isinstance(error, SchemaMismatch | RecordTooLarge):
        problem = re.sub(r"^record \d+: ", "", error.message_for("spark"))
        problem = re.sub(r"^record \d+ ", "the record ", problem)
        return _row_error(error, target.options.topic, problem)
    return None


def _row_error(error: JjqError, topic: str | None, problem: str) -> JjqError:
    details = {name: value for name, value in error.details.items() if name not in ("hint", "record")}
    if topic is None:
        return type(error)(problem, **details)
    details["topic"] = visible_name(topic)
    return type(error)(f"topic {visible_name(topic)!r} cannot store a row: {problem}", **details)
