"""What a store keeps about a streaming query, and which query may use a writer."""

import json
import uuid
from dataclasses import replace

import pyarrow as pa
import pytest

import jjq
from jjq.history.queries import QueryInfo, QueryRecord, ReadTopic, WrittenTopic
from jjq.history.run_ids import RunId


def at(offset):
    return json.dumps({"v": 1, "topics": {"in": {"id": "ab", "0": [offset, 0]}}})


def described(topic):
    return WrittenTopic(topic.name, topic.id, topic.row.table_id)


def commit(store, query, batch, start, end, *, resumes=False, dead_letters=0, topic="out", checkpoint="here"):
    """Commit the numbers from `start` to `end` as one micro-batch of the writer `job`."""
    target = store.create_topic(topic, schema={"n": int}, exist_ok=True)
    info = QueryInfo("a jjq.first name\n", "app é", "app-1", (at(end),), (described(target),), None, dead_letters)
    record = QueryRecord(info, is_sink=True, checkpoint=checkpoint)
    if resumes:
        record = replace(record, resumed_at=(at(start),))
    run = RunId(uuid.uuid4().hex, is_micro_batch=True, topic_id=target.row.table_id, source=str(end), query=record)
    with store.stage() as stage:
        stage.write(target, pa.table({"n": pa.array(range(start, end), pa.int64())}))
        files = stage.finish()
    return store.commit(files, "job", batch, query_id=query, run_id=str(run), rows_may_differ=True)


def numbers(store, topic="out"):
    return store.topic(topic).read().read_all()["n"].to_pylist()


def test_writer_describes_its_query_and_counts_each_dead_letter_once(store):
    commit(store, "q", 0, 0, 2, dead_letters=2)
    commit(store, "q", 1, 2, 3, dead_letters=1)
    assert commit(store, "q", 1, 2, 3, dead_letters=5).duplicate
    commit(store, "q", 2, 3, 3)

    [writer] = store.writers()
    targets = (described(store.topic("out")),)
    assert writer.query == QueryInfo("a jjq.first name\n", "app é", "app-1", (at(3),), targets, None, 3)
    assert writer.query.sources == [ReadTopic("in", "ab", {0: 3})]


@pytest.mark.parametrize("text", ["", "{", "[]", '{"info":{"dead_letter":3}}'])
def test_run_id_that_only_resembles_a_description_stays_as_it_is(store, text):
    run_id = f"run jjq.query={text}"
    store.commit([], "job", 0, run_id=run_id)
    assert store.writers()[0].query is None
    assert store.backend.last_run("job") == run_id


def test_resuming_query_continues_the_writer_and_fences_the_old_query(store):
    commit(store, "old", 0, 0, 1)
    commit(store, "old", 1, 1, 2)
    assert not commit(store, "new", 0, 2, 4, resumes=True).duplicate
    assert commit(store, "new", 0, 2, 4, resumes=True).duplicate
    for batch in (1, 2, 50):
        with pytest.raises(jjq.WriterConflict):
            commit(store, "old", batch, 2, 3)
    commit(store, "new", 1, 4, 5)

    assert numbers(store) == [0, 1, 2, 3, 4]
    assert [(writer.query_id, writer.last_batch) for writer in store.writers()] == [("new", 3)]


@pytest.mark.parametrize(("start", "topic"), [(1, "out"), (3, "out"), (2, "other")])
def test_resuming_elsewhere_is_refused_and_leaves_the_old_query_running(store, start, topic):
    commit(store, "old", 0, 0, 2)
    with pytest.raises(jjq.WriterConflict):
        commit(store, "new", 0, start, 5, resumes=True, topic=topic)
    commit(store, "old", 1, 2, 3)
    assert numbers(store) == [0, 1, 2]


@pytest.mark.parametrize("original_is_ahead_by", [0, 1, 2])
def test_copy_of_a_checkpoint_runs_beside_the_original(store, original_is_ahead_by):
    first_free = 1 + original_is_ahead_by
    for batch in range(first_free):
        commit(store, "q", batch, batch, batch + 1)
    for batch in (1, 1, 2, 3, 4):
        commit(store, "q", batch, batch, batch + 1, topic="trial", checkpoint="copy")
    commit(store, "q", first_free, first_free, 5)

    assert numbers(store) == [0, 1, 2, 3, 4]
    assert numbers(store, "trial") == [1, 2, 3, 4]
