"""Exactly-once writes from `foreachBatch`."""

from collections import Counter
from typing import Any, Unpack

from pyspark.sql import DataFrame, SparkSession, is_remote

from jjq import InvalidArgument
from jjq.history.run_ids import RunId, run_with_call
from pyspark_jjq.minimum_spark import require_spark_4
from pyspark_jjq.options.keywords import SinkKeywords
from pyspark_jjq.write.call_site import name_of_call
from pyspark_jjq.write.checkpoints import LoggedBatch, read_in_session
from pyspark_jjq.write.identity import (
    RUN_OPTION,
    SOURCE_OPTION,
    ConnectCaller,
    QueryRun,
    numbered_writer,
    run_of_thread,
)

# By query ID: the run and number of its current micro-batch, and the last write of each topic in it.
_current_writes: dict[str, tuple[tuple[str, int], Counter[str]]] = {}
_first_batches: dict[str, tuple[str, int]] = {}  # by query ID: its current run, and that run's first micro-batch


def write_batches(**options: Unpack[SinkKeywords]) -> BatchFunction:
    """Return a function for `foreachBatch` that writes each micro-batch exactly once, with these sink options.

    For several writes, call such functions from your own, with a frame and the batch ID. Each write is a transaction.
    A repeated micro-batch skips those that were committed, which it recognises by their topic and their order among
    the writes to that topic. If another call is now in that place, it raises WriterConflict. A function that can leave
    out a write must therefore number its writes to that topic, as in `write(frame, batch_id, number=2)`.
    """
    require_spark_4()
    sink_options = {name.lower(): value for name, value in options.items() if value is not None}
    for name in ("writerId", "batchId", "txnAppId", "txnVersion"):
        if name.lower() in sink_options:
            raise InvalidArgument(f"write_batches chooses {name} itself; remove the option")
    if "checkpointlocation" in sink_options:
        raise InvalidArgument('write_batches has no checkpoint; set .option("checkpointLocation", …) on the query')
    return BatchFunction(sink_options)


class BatchFunction:
    """The result of `write_batches`."""

    def __init__(self, options: dict[str, Any], caller: ConnectCaller | None = None) -> None:
        self._options = options
        self._caller = caller

    def __reduce__(self) -> tuple[Any, ...]:
        return _unpickled, (self._options,)

    def __call__(self, frame: DataFrame, batch_id: int, *, number: int | None = None) -> None:
        """Write a frame. `number` is the write's place among those to its topic, from 1. The default is the next one."""
        if number is not None and (type(number) is not int or number < 1):
            raise InvalidArgument(f"number must be an integer from 1, not {number!r}")
        run = self._current_run(frame)
        topic = str(self._options.get("topic", "")).strip()
        batch = run.run_id, batch_id
        is_new_batch = run.query_id not in _current_writes or _current_writes[run.query_id][0] != batch
        if is_new_batch:
            _current_writes[run.query_id] = batch, Counter()
        is_new_run = _first_batches.get(run.query_id, ("", 0))[0] != run.run_id
        if is_new_run:
            _first_batches[run.query_id] = batch
        write_counts = _current_writes[run.query_id][1]
        logged_batch = (
            LoggedBatch() if _is_connect(frame) else read_in_session(frame.sparkSession, run.query_id, batch_id)
        )
        is_first = _first_batches[run.query_id] == batch
        run_id = str(RunId(run.run_id, is_micro_batch=True, source=logged_batch.digest, is_first=is_first))
        if number is None:
            number = write_counts[topic] + 1
            run_id = run_with_call(run_id, name_of_call(frame))
        writer = numbered_writer(run.query_id, topic, number)
        options: dict[str, Any] = dict(self._options, writerId=writer, batchId=batch_id)
        options[RUN_OPTION] = f"{run.query_id} {run_id}"
        options[SOURCE_OPTION] = logged_batch.to_option()
        frame.write.format("jjq").mode("append").options(**options).save()
        # Count the write only now, so that a retry of a failed write has the same IDs.
        write_counts[topic] = max(write_counts[topic], number)

    def _current_run(self, frame: DataFrame) -> QueryRun:
        """Return the query ID and run ID of the streaming query that has called this function."""
        if self._caller is not None:
            return self._caller.find_run(self._options.get("queryname"))
        if _is_connect(frame):
            raise InvalidArgument(
                "on Spark Connect, call write_batches before the query starts, and use its result only in foreachBatch"
            )
        return run_of_thread(frame.sparkSession.sparkContext)


def _is_connect(value: object) -> bool:
    return type(value).__module__.startswith("pyspark.sql.connect.")


def _unpickled(options: dict[str, Any]) -> BatchFunction:
    session = SparkSession.getActiveSession() if is_remote() else None
    return BatchFunction(options, None if session is None else ConnectCaller(session))
