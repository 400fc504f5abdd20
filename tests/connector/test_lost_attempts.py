"""A write removes the files of its speculative and failed attempts when it ends."""

import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from tests.support.lost_attempts import count_uncommitted_files
from tests.support.readers import location_option
from tests.support.writers import LATE_TASK, run_task, save, sink

ROWS = pa.record_batch({"id": [1, 2], "email": ["ann@example.org", "bob@example.org"]})
SCHEMA = from_arrow_schema(ROWS.schema)


def count_left(store):
    (location,) = location_option(store).values()
    return count_uncommitted_files(location)


def run_attempt(writer, batch_id=None):
    properties = {"sql.streaming.queryId": "query", "streaming.sql.batchId": str(batch_id)}
    return run_task(writer, [ROWS], LATE_TASK, None if batch_id is None else properties)


@pytest.mark.parametrize("overwrite", [False, True])
@pytest.mark.parametrize("key", [None, "id"])
def test_batch_write_removes_earlier_and_later_attempts(store, overwrite, key):
    save(sink(store, key=key), ROWS)
    writer = sink(store).writer(SCHEMA, overwrite)
    run_attempt(writer)
    writer.commit([run_attempt(writer)])
    assert count_left(store) == 0

    with pytest.raises(jjq.JjqError):
        run_attempt(writer)
    assert count_left(store) == 0
    assert len(store.topic("t").read(latest_by_key=bool(key)).read_all()) == (2 if overwrite or key else 4)


def test_failed_write_removes_its_attempts_and_leaves_a_running_write_alone(store):
    failed_writer = sink(store, writerId="job", batchId=0).writer(SCHEMA, False)
    running_writer = sink(store, writerId="job", batchId=0).writer(SCHEMA, False)
    run_attempt(failed_writer)
    message = run_attempt(running_writer)
    failed_writer.abort([None])
    assert count_left(store) == 1

    running_writer.commit([message])
    assert store.topic("t").read().read_all() == pa.table(ROWS)


def test_micro_batch_removes_its_other_attempts(store):
    writer = sink(store).streamWriter(SCHEMA, False)
    for batch_id in range(2):
        run_attempt(writer, batch_id)
        sink(store).streamWriter(SCHEMA, False).commit([run_attempt(writer, batch_id)], batch_id)
        with pytest.raises(jjq.StagedFileMissing):
            run_attempt(writer, batch_id)
        assert count_left(store) == 0
    assert len(store.topic("t").read().read_all()) == 4


def test_maintenance_removes_the_files_of_a_killed_driver_once_its_micro_batch_is_committed(store):
    run_attempt(sink(store).streamWriter(SCHEMA, False), 0)
    store.maintain()
    assert count_left(store) == 1

    writer = sink(store).streamWriter(SCHEMA, False)
    writer.commit([run_attempt(writer, 0)], 0)
    store.maintain()
    assert count_left(store) == 0


@pytest.mark.slow
@pytest.mark.embedded
def test_redacted_value_is_in_no_file_of_a_speculative_attempt(store):
    writer = sink(store, compression="none").writer(SCHEMA, False)
    run_attempt(writer)
    writer.commit([run_attempt(writer)])
    store.redact("t", "id = 1")
    store.maintain(grace_us=0)
    contents = b"".join(path.read_bytes() for path in store.path.rglob("*.arrow*"))
    assert b"bob@example.org" in contents
    assert b"ann@example.org" not in contents
