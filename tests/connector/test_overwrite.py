"""Overwrite and truncate, which delete keys in a keyed topic and swap any other topic."""

import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from jjq.filters.predicates import Column, Compare
from jjq.plans.overwrites import plan_overwrite
from pyspark_jjq.write.writer import StreamWriter
from tests.support.shared import wait_until
from tests.support.writers import LATE_TASK, micro_batch, run_task, save, sink

OLD = {1: 1, 2: 2, 3: 3}
IS_LARGE = Compare(Column(("n",), pa.int64()), "greater", 1)


def rows(values):
    return pa.record_batch([list(values), list(values.values())], pa.schema({"id": pa.int64(), "n": pa.int64()}))


def create(store, **settings):
    topic = store.create_topic("t", schema={"id": int, "n": int}, partitions=2, **settings)
    topic.push_table(rows(OLD))
    return topic


def table(store):
    topic = store.topic("t")
    found = topic.read(latest_by_key=bool(topic.key)).read_all().to_pylist()
    assert len({row["id"] for row in found}) == len(found)
    return {row["id"]: row["n"] for row in found}


def truncate(store):
    plan_overwrite(store, store.topic("t")).commit(store, [])


with_and_without_key = pytest.mark.parametrize("key", ["id", None])


@pytest.mark.slow
@with_and_without_key
def test_a_repeated_overwrite_is_skipped_unless_its_topic_is_gone(store, key):
    def overwrite(version):
        save(sink(store, key=key, partitions=2, txnAppId="job", txnVersion=version), rows({version: 0}), overwrite=True)

    overwrite(1)
    overwrite(2)
    store.topic("t").push({"id": 9, "n": 9})
    overwrite(2)
    overwrite(1)
    assert table(store) == {2: 0, 9: 9}
    store.delete_topic("t")
    overwrite(2)  # a new table counts its own versions
    assert table(store) == {2: 0}
    store.topic("t").push({"id": 8, "n": 8})
    overwrite(2)
    with pytest.raises(jjq.WriterConflict):
        overwrite(1)
    assert table(store) == {2: 0, 8: 8}


@with_and_without_key
@pytest.mark.parametrize("overwrite", [False, True])
@pytest.mark.slow
def test_merge_schema_widens_a_column_instead_of_cutting_a_value(store, key, overwrite):
    store.create_topic("t", schema=pa.schema({"id": pa.int64(), "n": pa.int32()}), key=key).push({"id": 1, "n": 1})
    wider = pa.record_batch({"id": [2], "n": [9.99], "note": ["new"]})
    with pytest.raises(jjq.SchemaMismatch):
        save(sink(store), wider.drop_columns("note"), overwrite=overwrite)
    save(sink(store, mergeSchema=True), wider, overwrite=overwrite)
    assert table(store) == ({2: 9.99} if overwrite else {1: 1, 2: 9.99})
    assert "note" in store.topic("t").schema.names


def test_a_given_draft_is_filled_and_swapped_in(store):
    create(store)
    draft = store.draft_topic("t", schema=rows({}).schema, key="id")
    save(sink(store), rows({7: 7}), draft=draft.name)
    assert (table(store), store.topic("t").id) == ({7: 7}, draft.id)


def test_a_batch_is_still_a_repeat_after_its_topic_was_renamed(store):
    save(sink(store, topic="old", writerId="w", batchId=1), rows(OLD))
    store.rename_topic("old", "t")
    save(sink(store, writerId="w", batchId=1), rows(OLD))
    assert table(store) == OLD


def test_with_a_sequence_column_an_overwrite_takes_effect_or_fails(store):
    create(store, key="id", sequence_by="n")
    with pytest.raises(jjq.StaleChange):
        save(sink(store), rows({2: 1}), overwrite=True)
    assert table(store) == OLD
    save(sink(store), rows({2: 2}), overwrite=True)
    assert table(store) == {2: 2}
    truncate(store)
    assert table(store) == {}


@pytest.mark.slow
def test_complete_mode_deletes_the_rows_of_a_base(store):
    topic = create(store, key="id", history="1s")
    for batch in range(2):
        wait_until(lambda: store.maintain() and all(each.start == each.end for each in topic.offsets()))
        micro_batch(sink(store), [rows({batch: 7})], batch, complete=True)
        assert table(store) == {batch: 7}


@pytest.mark.embedded
def test_overwrite_without_a_topic_is_refused(store):
    create(store)
    with pytest.raises(jjq.InvalidArgument):
        save(sink(store, topic=None), pa.record_batch({"topic": ["u"], "value": ["x"]}), overwrite=True)
    assert table(store) == OLD


def write_complete_result(store, values, batch, task=0):
    def writer():
        return StreamWriter(sink(store).options, from_arrow_schema(rows({}).schema), True, is_table=True, is_first=True)

    properties = {"sql.streaming.queryId": "query", "streaming.sql.batchId": str(batch)}
    messages = [run_task(writer(), [rows(values)], task, properties)]
    writer().commit(messages, batch)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("task", [0, LATE_TASK], ids=["rows", "files"])
def test_complete_mode_replaces_a_table_without_a_key_once(store, task):
    create(store)
    for batch, result in enumerate([{None: 1, 1: 2}, {}, {None: 3}]):
        write_complete_result(store, result, batch, task)
        first = store.topic("t").id
        write_complete_result(store, result, batch, task)
        assert (table(store), store.topic("t").id) == (result, first)
    assert "drafts" not in store.topic("t").describe()


@pytest.mark.embedded
def test_complete_mode_keeps_a_table_that_is_in_use_or_append_only(store):
    create(store)
    store.create_subscriber("t", "s")
    with pytest.raises(jjq.TopicInUse):
        write_complete_result(store, {1: 5}, 0)
    store.delete_subscriber("s")
    store.alter_topic("t", properties={"delta.appendOnly": "true"})
    with pytest.raises(jjq.InvalidArgument):
        write_complete_result(store, {1: 5}, 0)
    assert table(store) == OLD
