"""Finding the streaming query, and its run, on whose behalf a task or a foreachBatch function writes."""

import hashlib
import re
import time
import uuid
from typing import NamedTuple

lazy from pyspark import SparkContext
lazy from pyspark.sql import SparkSession
lazy from pyspark.sql.streaming.query import StreamingQuery

from jjq import InvalidArgument
from jjq.base.imports import hide_lazy_imports
from jjq.history.writer_names import WriterName

__dir__ = hide_lazy_imports(globals())

# Properties of the thread that runs a query, and of its tasks. The job group is the run ID.
QUERY_ID = "sql.streaming.queryId"
BATCH_ID = "streaming.sql.batchId"
RUN_ID = "spark.jobGroup.id"
_OWN_RUN_ID = "jjq.runId"  # stays the same if the user sets a job group

RUN_OPTION = "jjq.run"  # a private write option: the query and run IDs, separated by a space
SOURCE_OPTION = "jjq.source"  # another: the micro-batch's `LoggedBatch`

WAIT_S = 600.0
_PAUSE_S = 0.1


class QueryRun(NamedTuple):
    """The query ID belongs to the checkpoint. The run ID changes with every start."""

    query_id: str
    run_id: str


def numbered_writer(query_id: str, topic: str, number: int) -> str:
    """Return the writer of a query's write to a topic. Stores keep this name, so it must not change between versions."""
    if not re.fullmatch(r"[A-Za-z0-9._:-]{0,190}", topic):
        topic = hashlib.sha256(topic.encode()).hexdigest()
    return WriterName.of_write(query_id, number, topic).text


def run_id_of(group: str | None) -> str | None:
    """Return the run ID, or None for a user-defined job group, which may be the same in every run."""
    try:
        return None if group is None else str(uuid.UUID(group))
    except ValueError:
        return None


def run_of_thread(context: SparkContext) -> QueryRun:
    """The run that called this thread's foreachBatch function, without Spark Connect."""
    query_id = context.getLocalProperty(QUERY_ID)
    if query_id is None:
        raise InvalidArgument(
            "the function from write_batches was called outside a streaming query; pass it to foreachBatch, and wrap "
            "threads that call it in pyspark.inheritable_thread_target"
        )
    run_id = context.getLocalProperty(_OWN_RUN_ID) or run_id_of(context.getLocalProperty(RUN_ID)) or str(uuid.uuid4())
    context.setLocalProperty(_OWN_RUN_ID, run_id)
    return QueryRun(query_id, run_id)


class ConnectCaller:
    """Identifies the query that calls a foreachBatch function on Spark Connect, which does not tell the function.

    The server unpickles the function in a process of its own, and then starts the query. Create this in between.
    """

    def __init__(self, session: SparkSession) -> None:
        self._session = session
        self._earlier_run_ids = {str(query.runId) for query in session.streams.active}
        self._caller_run: QueryRun | None = None

    def find_run(self, query_name: str | None) -> QueryRun:
        """Return the run of the query that is calling the foreachBatch function.

        That query is blocked until the function returns, so any query that makes progress is ruled out.
        """
        if self._caller_run is None:
            new_queries = [
                query for query in self._session.streams.active if str(query.runId) not in self._earlier_run_ids
            ]
            caller = _find_blocked_query([query for query in new_queries if query_name in (None, query.name)])
            self._caller_run = QueryRun(str(caller.id), str(caller.runId))
        return self._caller_run


def _find_blocked_query(queries: list[StreamingQuery]) -> StreamingQuery:
    """Wait until only one of the queries is still in its current trigger, and return that query.

    This is the query that is blocked in its foreachBatch function. The query that was started last never waits here,
    because it is its function's only candidate.
    """
    deadline = time.monotonic() + WAIT_S
    candidates = [(query, _last_trigger(query)) for query in queries]
    while True:
        candidates = [
            (query, trigger)
            for query, trigger in candidates
            if query.isActive and query.status["isTriggerActive"] and _last_trigger(query) == trigger
        ]
        if len(candidates) == 1:
            [(blocked_query, _)] = candidates
            return blocked_query
        if not candidates or time.monotonic() > deadline:
            raise InvalidArgument(
                "write_batches cannot tell which query calls it on Spark Connect; name the query with "
                '.queryName("NAME"), and pass the same name as write_batches(queryName="NAME")'
            )
        time.sleep(_PAUSE_S)


def _last_trigger(query: StreamingQuery) -> object:
    progress = query.lastProgress
    return progress and (progress["batchId"], progress["timestamp"])
