"""The end of a statement removes the files of its lost attempts, and never those of another statement."""

import pyarrow as pa
import pytest

import jjq
from jjq.plans.statements import end_statement, in_statement
from tests.support.lost_attempts import count_uncommitted_files
from tests.support.stores import assert_intact

ROWS = pa.table({"id": [1, 2, 3, 4]})
STATEMENT = "a" * 32
OTHER_STATEMENT = "b" * 32


@pytest.fixture
def store(reopen):
    return reopen(maintenance=False)


@pytest.fixture
def topic(store):
    return store.create_topic("t", schema=ROWS.schema, partitions=2)


def start_attempt(store, topic, statement_id=STATEMENT):
    stage = in_statement(store, statement_id).stage()
    for partition in range(topic.partitions):
        stage.write(topic, ROWS, partition=partition)
    return stage


def test_end_removes_only_the_uncommitted_files_of_its_statement(store, topic, location):
    lost_files = start_attempt(store, topic).finish()
    other_files = start_attempt(store, topic, OTHER_STATEMENT).finish()
    with store.stage() as stage:
        stage.write(topic, ROWS, partition=0)
        plain_files = stage.finish()
    store.commit(start_attempt(store, topic).finish())

    end_statement(store, STATEMENT, [topic.id])
    assert count_uncommitted_files(location) == 3
    store.maintain(grace_us=0)
    with pytest.raises(jjq.StagedFileMissing):
        store.commit(lost_files)
    store.commit([*other_files, *plain_files])
    assert len(topic.read().read_all()) == 5 * len(ROWS)
    with jjq.open(location, maintenance=False) as local_store:
        assert_intact(local_store)


def test_attempt_that_finishes_after_the_end_removes_its_files(store, topic, location):
    stage = start_attempt(store, topic)
    end_statement(store, STATEMENT, [topic.id])
    with pytest.raises(jjq.StagedFileMissing):
        stage.finish()
    assert count_uncommitted_files(location) == 0


@pytest.mark.slow
def test_end_removes_the_files_of_a_killed_attempt(store, location):
    topic = store.create_topic("t", segment_bytes=1 << 16, compression=None)
    stage = in_statement(store, STATEMENT).stage()
    for _ in range(4):
        stage.write(topic, pa.table({"value": [bytes(1 << 16)] * 64}))
    assert count_uncommitted_files(location) > 0

    end_statement(store, STATEMENT, [topic.id])
    assert count_uncommitted_files(location) == 0
    stage.abandon()


def test_maintenance_removes_the_files_that_the_end_has_missed(store, topic, location):
    start_attempt(store, topic).finish()
    end_statement(store, STATEMENT, [])
    assert count_uncommitted_files(location) == 2

    store.maintain()
    assert count_uncommitted_files(location) == 0


@pytest.mark.parametrize(("statement_id", "topic_id"), [("job", STATEMENT), (STATEMENT, "../t"), (None, STATEMENT)])
def test_malformed_ids_are_refused(store, statement_id, topic_id):
    with pytest.raises(jjq.InvalidArgument):
        store.backend.end_statement(statement_id, [topic_id])
