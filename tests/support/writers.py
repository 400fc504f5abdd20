"""Call the connector's writers as Spark does, but in the test process and without a JVM."""

import pickle
from unittest import mock

from pyspark.sql.pandas.types import from_arrow_schema

from pyspark_jjq import DefaultSource
from pyspark_jjq.write.planning import Statement
from pyspark_jjq.write.writer import BatchWriter
from tests.support.readers import location_option

LATE_TASK = 1 << 20  # a task with this number stages files, however few its rows are


def run_task(writer, batches, task=0, properties=None):
    """Returns the task's commit message."""
    context = mock.Mock(partitionId=lambda: task, getLocalProperty=(properties or {}).get)
    with mock.patch("pyspark.TaskContext.get", return_value=context):
        return pickle.loads(pickle.dumps(writer.write(iter(batches))))


def sink(where, **options):
    """A data source for a store, or for the options that locate one. Its topic is `t` unless that is None."""
    located = where if isinstance(where, dict) else location_option(where)
    return DefaultSource({k: str(v) for k, v in (located | {"topic": "t"} | options).items() if v is not None})


def run_tasks(source, tasks, batch_id=0, *, complete=False, query="query"):
    """Runs a micro-batch with one batch for each task in a list, or a dict by number. Returns its commit."""
    tasks = tasks if isinstance(tasks, dict) else dict(enumerate(tasks))
    schema = from_arrow_schema(next(iter(tasks.values())).schema)
    properties = {"sql.streaming.queryId": query, "streaming.sql.batchId": str(batch_id)}
    writer = source.streamWriter(schema, complete)
    messages = [run_task(writer, [rows], task, properties) for task, rows in tasks.items()]
    return lambda: source.streamWriter(schema, complete).commit(messages, batch_id)  # Spark plans it again


def start_save(source, rows, /, *, overwrite=False, task=0, properties=None, **hooks):
    """Runs the only task of a batch write. Returns its commit, which aborts the write if it fails."""
    writer = pickle.loads(
        pickle.dumps(BatchWriter(source.options, from_arrow_schema(rows.schema), overwrite, Statement(**hooks)))
    )
    messages = [run_task(writer, [rows], task, properties)]

    def commit():
        try:
            writer.commit(messages)
        except Exception:
            writer.abort(messages)
            raise

    return commit


def save(source, rows, /, **options):
    start_save(source, rows, **options)()


def micro_batch(source, tasks, batch_id=0, **options):
    run_tasks(source, tasks, batch_id, **options)()
