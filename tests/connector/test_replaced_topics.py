"""Spark's reads of a topic that is replaced or renamed while they run, without a JVM."""

import pickle
import re
from datetime import UTC, datetime

import pytest

import jjq
from tests.support.cold import maintain
from tests.support.readers import advance, batch, rows, stream
from tests.support.tables import eager_snapshots  # noqa: F401


def replace(store):
    draft = store.draft_topic("t", mode="overwrite")
    draft.push_many([{"id": n} for n in range(100, 120)])
    store.swap_topic(draft)


@pytest.mark.usefixtures("eager_snapshots")
@pytest.mark.parametrize("change", [replace, lambda store: store.rename_topic("t", "u")], ids=["replace", "rename"])
@pytest.mark.slow
def test_planned_tasks_finish_on_the_earlier_topic(store, change):
    topic = store.create_topic("t", schema={"id": int}, key="id", partitions=2, sync="none")
    topic.push_many([{"id": n} for n in range(8)])
    maintain(store)
    topic.delete(3)
    readers = [batch(store, latestByKey=each, metadata="_topic") for each in (True, False)]
    planned = [(reader, reader.partitions()) for reader in readers]
    expected = [rows(*each) for each in planned]
    assert list(map(len, expected)) == [7, 9]
    assert expected[0][0]["_topic"] == "t"
    change(store)
    maintain(store)
    found = [rows(*each) for each in pickle.loads(pickle.dumps(planned))]
    assert [[row["id"] for row in each] for each in found] == [[row["id"] for row in each] for each in expected]
    assert {row["_topic"] for each in found for row in each} <= {"t", "u"}


def test_a_stream_that_a_swap_stopped_continues_after_a_revert_with_the_option(store):
    store.create_topic("t", schema={"id": int}).push({"id": 1})
    reader = stream(store, startingOffsets="earliest")
    position, _ = advance(reader, reader.initialOffset())
    replace(store)
    with pytest.raises(jjq.DataLoss):
        advance(reader, position)
    store.revert_topic("t").push({"id": 2})
    assert [row["id"] for row in advance(stream(store, skipChangeCommits=True), position)[1]] == [2]


@pytest.mark.parametrize("is_emptied", [False, True])
def test_new_query_with_the_advised_options_reads_the_current_rows(store, caplog, is_emptied):
    topic, reader = store.create_topic("t", schema={"id": int}), stream(store)
    start = reader.initialOffset()
    topic.push({"id": 1})
    position, _ = advance(reader, start)
    if is_emptied:
        topic.empty()
        topic.push_many([{"id": n} for n in range(100, 120)])
    else:
        replace(store)
    advance(stream(store, failOnDataLoss=False), position)
    again = stream(store, **dict(re.findall(r"(\w+)=(\w+)", caplog.messages[-1])))
    assert [row["id"] for row in advance(again, again.initialOffset())[1]] == list(range(100, 120))


def test_a_batch_that_ends_before_a_replacement_reports_the_loss(store):
    store.create_topic("t", schema={"id": int}).push({"id": 1})
    before = datetime.now(UTC).isoformat()
    replace(store)
    with pytest.raises(jjq.DataLoss):
        batch(store, endingTimestamp=before).partitions()
