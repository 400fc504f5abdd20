"""Runs a job's query, prints its progress and turns errors into exit codes."""

import argparse
import contextlib
import fcntl
import os
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from pyspark.errors import PySparkException
from pyspark.logger import PySparkLogger
from pyspark.sql import SparkSession
from pyspark.sql.streaming.query import StreamingQuery
from pyspark.sql.streaming.readwriter import DataStreamWriter

import jjq
from jjq.base import filesystem
from jjq.base.checks import counted
from jjq.base.terminal import escape_controls
from jjq.base.urls import is_database_url
from pyspark_jjq.jobs.checks import Refused, find_topic
from pyspark_jjq.jobs.flags import as_local
from pyspark_jjq.options.parse import parse_source
from pyspark_jjq.read.event_time.column import why_unordered
from pyspark_jjq.registration import register

# These are the exit codes of a job.
FAILED = 1
REFUSED = 2
INTERRUPTED = 130

_NO_WATERMARK = "1970-01-01T00:00:00.000Z"  # what Spark reports for the first micro-batch
_OWNER_FILE = "jjq-job"  # in a checkpoint; holds the job's name and the store's ID
_MESSAGE_LINES = 4  # of a Spark error; query plans follow


def store_options(store: str | Path) -> dict[str, str]:
    """Return the source or sink option that names a store."""
    return {"url" if is_database_url(store) else "path": str(store)}


def source_options(options: argparse.Namespace) -> dict[str, str]:
    """Return the options that stream --topic from its first record, with --store, --rows and --skip-lost."""
    read_options = store_options(options.store) | {"topic": options.topic, "startingOffsets": "earliest"}
    if options.rows is not None:
        read_options["maxOffsetsPerTrigger"] = str(options.rows)
    if options.skip_lost:
        read_options["failOnDataLoss"] = "false"
    return read_options


def time_order(options: argparse.Namespace, column: str) -> dict[str, str]:
    """Return the option that keeps --rows from making records late, if --topic can be reordered."""
    if options.rows is None:
        return {}
    topic = find_topic(options.store, options.topic)
    source = parse_source(source_options(options))
    return {} if why_unordered(topic, column, source) else {"eventTimeOrder": column}


@contextlib.contextmanager
def session(name: str, given: SparkSession | None = None) -> Iterator[SparkSession]:
    """Yield the given session, or start one with jjq's adapter and stop it at the end."""
    if given is not None:
        yield given
        return
    spark = SparkSession.builder.appName(name).getOrCreate()
    try:
        register(spark)
        yield spark
    finally:
        spark.stop()


def run_query(
    writer: DataStreamWriter, options: argparse.Namespace, name: str, poll: Callable[[], None] | None = None
) -> None:
    """Start a query with --checkpoint and --follow. Print its progress, and call `poll` every second, until it ends."""
    if options.follow is None:
        writer = writer.trigger(availableNow=True)
    else:
        writer = writer.trigger(processingTime=f"{options.follow} seconds")
    with jjq.open(options.store, maintenance=False) as store:
        store_id = store.id
    checkpoint = None if is_database_url(options.store) else as_local(options.checkpoint)
    if checkpoint is not None and checkpoint.resolve().is_relative_to(Path(options.store).resolve()):
        raise Refused(f"--checkpoint: {checkpoint} is inside the store {options.store}; choose a directory outside it")
    with _exclusive_checkpoint(options.checkpoint, name, store_id):
        query = writer.option("checkpointLocation", options.checkpoint).queryName(name).start()
        try:
            batches, rows = follow(query, poll)
        finally:
            query.stop()  # the next run repeats an interrupted micro-batch
    print(f"{name}: {counted(rows, 'row')} in {counted(batches, 'micro-batch', 'micro-batches')}", flush=True)


@contextlib.contextmanager
def _exclusive_checkpoint(checkpoint: str, job: str, store_id: str) -> Iterator[None]:
    """Lock a local checkpoint, and bind it to one job and one store. Raises Refused.

    The lock is needed because Spark checks that a log file is absent before it creates the file, so two runs could both
    claim a micro-batch. Without the binding, Spark would resume from the offsets of another job or a deleted store, and
    skip records.
    """
    path = as_local(checkpoint)
    if path is None:
        yield
        return
    try:
        path.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_RDONLY)
    except OSError as error:
        raise Refused(f"--checkpoint: cannot use {checkpoint} as a directory: {error.strerror}") from None
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Refused(
                f"--checkpoint: another run is using {checkpoint}; wait for it to finish, or stop it"
            ) from None
        file = path / _OWNER_FILE
        # The empty strings are the defaults for a missing or incomplete file.
        owner, owner_store, *_ = [*(file.read_text().splitlines() if filesystem.exists(file) else []), "", ""]
        if owner not in ("", job):
            raise Refused(f"--checkpoint: {checkpoint} belongs to {owner}; give each query its own checkpoint")
        if owner_store not in ("", store_id):
            raise Refused(
                f"--checkpoint: {checkpoint} belongs to another store, possibly a deleted one, so data "
                f"would be skipped; choose a new checkpoint, which writes everything again"
            )
        file.write_text(f"{job}\n{store_id}\n")
        yield
    finally:
        os.close(descriptor)


def follow(query: StreamingQuery, poll: Callable[[], None] | None = None) -> tuple[int, int]:
    """Print a line for each micro-batch until the query ends. Return the numbers of batches and input rows."""
    batches = rows = 0
    last_batch_id = -1  # an idle query reports its last batch again
    has_ended = False
    while not has_ended:
        if poll is not None:
            poll()
        has_ended = bool(query.awaitTermination(1))
        for batch in query.recentProgress:
            if batch.batchId > last_batch_id:
                # The input of a FileStream is file names, so it reports its rows as a metric.
                count = batch.observedMetrics["rows"][0] if "rows" in batch.observedMetrics else batch.numInputRows
                last_batch_id = batch.batchId
                batches = batches + 1
                rows = rows + count
                unit = "row " if count == 1 else "rows"
                line = f"  batch {last_batch_id:3}  {count:7,} {unit}  {batch.batchDuration / 1000:5.1f} s"
                if batch.eventTime.get("watermark", _NO_WATERMARK) > _NO_WATERMARK:
                    line += f"  watermark {batch.eventTime['watermark'][:16]}"
                print(line, flush=True)
    return batches, rows


def run(name: str, main: Callable[[], None]) -> int:
    """Call a job's main function and return its exit code. Errors are printed without a stack trace."""
    PySparkLogger.getLogger("SQLQueryContextLogger").disabled = True  # it repeats each error as pages of JSON
    try:
        main()
    except KeyboardInterrupt:
        print(f"{name}: stopped; run the same command to resume", file=sys.stderr)
        return INTERRUPTED
    except (Refused, jjq.JjqError) as error:
        print(f"{name}: {escape_controls(str(error))}", file=sys.stderr)
        return REFUSED
    except OSError as error:  # a store raises JjqError, so this concerns a path that an option names
        print(f"{name}: {escape_controls(str(error))}", file=sys.stderr)
        return FAILED
    except PySparkException as error:
        print(f"{name}: {escape_controls(_summarize_error(error))}", file=sys.stderr)
        return FAILED
    return 0


def _summarize_error(error: PySparkException) -> str:
    """Return the jjq error inside a Spark error, or else the first lines of each of its causes."""
    if jjq_messages := re.findall(r"\bjjq\.errors\.\w+: (.+)$", str(error), re.MULTILINE):
        return str(jjq_messages[-1]).replace("set the option failOnDataLoss to false", "pass --skip-lost")
    causes: list[BaseException] = [error]
    while cause := getattr(causes[-1], "_cause", None):  # PySpark leaves `__cause__` empty for JVM exceptions
        causes.append(cause)
    # The outermost of several errors only says that the query failed.
    return "\n".join([*_first_lines(cause) for cause in causes[1:] or causes])


def _first_lines(error: BaseException) -> list[str]:
    return [line.rstrip() for line in str(error).splitlines() if line.strip()][:_MESSAGE_LINES]
