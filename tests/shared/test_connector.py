"""The Spark connector on a shared store, called as Spark would but without a JVM."""

import pickle

import pytest

import jjq
from pyspark_jjq import session_tables
from pyspark_jjq.options.parse import parse_sink, parse_source
from tests.support import readers
from tests.support.shared import LARGE

URL = "postgresql://me:s3cret@127.0.0.1/db"


@pytest.fixture(autouse=True)
def _close_stores():
    yield
    readers.close_stores()


def test_options_keep_the_password_but_do_not_show_it():
    options = pickle.loads(pickle.dumps(parse_source({"url": URL, "topic": "t"})))
    assert options.path.full_url == URL
    assert "s3cret" not in f"{options} {options.path}"
    with pytest.raises(jjq.InvalidArgument, match="PGPASSWORD"):
        session_tables.extract_table_options({"option.url": URL})


@pytest.mark.parametrize(
    "options",
    [
        {"path": URL},
        {"broker": URL},
        {"url": f"jdbc:{URL}"},
        {"url": ""},
        {"url": URL, "path": "/data"},
        {"path": "/data", "data": "/files"},
    ],
)
def test_a_misplaced_url_is_rejected(options):
    with pytest.raises(jjq.InvalidArgument, match="url") as caught:
        parse_sink(options)
    assert "s3cret" not in str(caught.value)


@pytest.mark.slow
def test_tasks_read_objects_without_the_database(shared, database_proxy):
    store, records = shared.open(database_proxy.port, retry_s=0), [b"%d" % n + bytes(3000) for n in range(100)]
    store.create_topic("t").push_many(records)
    reader = readers.batch(store, maxRecordsPerPartition=5)
    tasks = pickle.loads(pickle.dumps(reader.partitions()))
    readers.close_stores()
    with database_proxy.outage():
        assert (len(tasks), readers.values(reader, tasks)) == (20, records)


@pytest.mark.slow
def test_a_retried_task_reads_the_same_rows_after_compaction(shared):
    store, records = shared.open(), [b"a", LARGE] * 4 + [b"b"]
    topic = store.create_topic("t")
    for value in records:
        topic.push(value)
    reader, planned_files = readers.batch(store), shared.files()
    tasks = reader.partitions()
    assert readers.values(reader, tasks) == records
    store.maintain(grace_us=0)
    assert set(planned_files).isdisjoint(shared.files())
    assert readers.values(reader, tasks) == records
