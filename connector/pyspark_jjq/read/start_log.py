"""Logs where a stream starts and why, and what resumeWriter cannot do for it."""

import contextlib
import logging

from jjq import JjqError
from jjq.history.run_ids import RunId
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.offsets import StreamOffsets
from pyspark_jjq.resume_tokens import ResumeToken
from pyspark_jjq.stores import open_store
from pyspark_jjq.unrecorded_offsets import warn_of_no_offsets

log = logging.getLogger("jjq.spark")

_SHOWN_PARTITIONS = 20


def log_start(
    options: SourceOptions, start: StreamOffsets, resume_token: ResumeToken | None, *, is_new_checkpoint: bool
) -> None:
    if not is_new_checkpoint:
        reason = "where its checkpoint ends"
    elif resume_token is None:
        reason = "by its starting options, because its checkpoint is new"
    elif resume_token.start is None:
        reason = (
            f"by its starting options, because its checkpoint is new and writer {resume_token.writer!r} has no commit"
        )
    else:
        reason = f"after the last commit of writer {resume_token.writer!r}, because its checkpoint is new"
    log.info("the stream of %s starts at %s, %s", options.selection, _format_positions(start), reason)
    if is_new_checkpoint and options.resume_writer is not None:
        with contextlib.suppress(JjqError):  # a warning must not stop the query
            _warn_of_removals(options.path, options.resume_writer)


def _format_positions(start: StreamOffsets) -> str:
    positions = [
        f"{name}/{partition}@{position.offset}"
        for name, topic in start.topics.items()
        for partition, position in topic.partitions.items()
    ]
    text = " ".join(positions[:_SHOWN_PARTITIONS])
    if len(positions) > _SHOWN_PARTITIONS:
        text += f" and {len(positions) - _SHOWN_PARTITIONS} more"
    return text or "its first offsets"


def _warn_of_removals(path: str, writer: str) -> None:
    """Warn a user who has emptied the target and removed the checkpoint, and so expects all rows again."""
    for removal in open_store(path).backend.writer_positions().removals(writer):
        log.warning(
            "version %d (%s) has removed rows of topic %r since the last commit of writer %r, and this query does not "
            "write them again. To write all rows again, stop it, empty the topic, run `jjq writer reset %s`, and use a "
            "new checkpoint with startingOffsets=earliest",
            removal.version,
            removal.operation,
            removal.topic,
            writer,
            writer,
        )


def warn_if_unrecorded(path: str, writer: str) -> None:
    """Warn if the writer has no source offsets, although the query has finished a micro-batch.

    That happens if the query's sink is not jjq's, or cannot see the option resumeWriter.
    """
    with contextlib.suppress(JjqError):
        record = RunId.parse(open_store(path).backend.last_run(writer)).query
        if record is None or not record.info.source_offsets:
            warn_of_no_offsets(writer)
