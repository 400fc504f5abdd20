"""The sink skips a batch only if it can be a repeat. Otherwise it stops, and its advice loses no row."""

import json
import re
import uuid

import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from pyspark_jjq.write import identity
from pyspark_jjq.write.writer import StreamWriter
from tests.support.writers import LATE_TASK, micro_batch, run_task, save, sink


def rows(*ids, **columns):
    return pa.record_batch({"id": pa.array(ids, pa.int64())} | columns)


def ids(store, topic="t"):
    return store.topic(topic).read().read_all()["id"].to_pylist()


def refused_until_reset(store, write):
    """Resets the writer that the error names, as it advises."""
    with pytest.raises(jjq.WriterConflict) as raised:
        write()
    assert store.reset_writer(re.search("`jjq writer reset (.+?)`", str(raised.value))[1])
    write()


def test_a_checkpoint_that_is_two_batches_behind_stops(store):
    for batch in (0, 1, 2, 2):
        micro_batch(sink(store), [rows(batch)], batch)
    refused_until_reset(store, lambda: micro_batch(sink(store), [rows(3)], 1))
    assert ids(store) == [0, 1, 2, 3]


def test_the_last_batch_is_a_repeat_only_with_the_same_source_offsets(store, tmp_path_factory):
    checkpoint = tmp_path_factory.mktemp("checkpoint")
    (checkpoint / "offsets").mkdir()
    (checkpoint / "metadata").write_text(json.dumps({"id": "query"}))

    def run(end, value):
        (checkpoint / "offsets/0").write_text(f'v1\n{{"batchTimestampMs":{value}}}\n{{"end":{end}}}')
        micro_batch(sink(store, checkpointLocation=checkpoint.as_uri()), [rows(value)])

    run(10, 1)
    run(10, 2)
    refused_until_reset(store, lambda: run(11, 3))
    assert ids(store) == [1, 3]


@pytest.mark.slow
@pytest.mark.parametrize("copied", [[], [1]])
def test_a_copied_checkpoint_takes_no_rows_from_the_original(store, copied):
    store.create_topic("second", schema={"id": int})
    micro_batch(sink(store), [rows(0)], 0)
    micro_batch(sink(store, topic="second"), [rows(*copied)], 1)
    micro_batch(sink(store), [rows(1)], 1)
    for source in (sink(store, topic="second"), sink(store)):
        micro_batch(source, [rows(2)], 2)
    assert (ids(store), ids(store, "second")) == ([0, 1, 2], [*copied, 2])


def test_a_repeat_whose_rows_name_only_other_topics_stops(store):
    def write(name):
        micro_batch(sink(store, topic=None), [pa.record_batch({"topic": [name], "value": ["x"]})])

    write("a")
    refused_until_reset(store, lambda: write("b"))
    assert store.topic("b").read().read_all()["value"].to_pylist() == [b"x"]


@pytest.mark.parametrize("task", [0, LATE_TASK])
@pytest.mark.slow
def test_a_batch_job_is_skipped_only_in_the_topic_that_has_its_rows(store, task):
    def load(day, value):
        save(sink(store, txnAppId="daily", txnVersion=day), rows(value), task=task)

    for day in (1, 2, 1, 2):
        load(day, day)
    assert (ids(store), [(each.id, each.last_batch) for each in store.writers()]) == ([1, 2], [("daily", 2)])
    store.delete_topic("t")
    load(3, 30)
    refused_until_reset(store, lambda: load(2, 20))
    assert ids(store) == [30, 20]


def test_a_batch_recorded_without_topic_ids_is_compared_by_time(store):
    def load():
        save(sink(store, writerId="w", batchId=1), rows(1))

    load()
    with store.backend.context.catalog.driver.write(durable=True) as tx:
        tx.run("drop_writer_batches", writer_id="w")
        tx.run("add_writer_batch", writer_id="w", batch_id=1, positions='{"t": {"0": [0, 1]}}', run=None)
    load()
    assert ids(store) == [1]
    store.delete_topic("t")
    refused_until_reset(store, load)
    assert ids(store) == [1]


@pytest.mark.slow
def test_in_foreach_batch_only_sparks_own_numbers_must_be_the_last(store):
    def write(writer, number, batch, run=None):
        known = {identity.QUERY_ID: "q", identity.BATCH_ID: str(batch), identity.RUN_ID: str(run or uuid.uuid4())}
        save(sink(store, topic=writer, writerId=writer, batchId=number), rows(number), properties=known)

    for number in (10, 11, 10, 11):
        write("own", number, 5)
    assert ids(store, "own") == [10, 11]
    for number in (4, 5, 5):
        write("sparks", number, number)
    refused_until_reset(store, lambda: write("sparks", 4, 4))
    assert ids(store, "sparks") == [4, 5, 4]
    write("constant", 0, 0, run := uuid.uuid4())
    with pytest.raises(jjq.WriterConflict):
        write("constant", 0, 1, run)


def test_a_repeat_in_foreach_batch_may_have_other_rows_if_its_run_is_known(store):
    def write(group, *values):
        known = {identity.QUERY_ID: "q", identity.BATCH_ID: "0", identity.RUN_ID: str(group)}
        save(sink(store, txnAppId="app", txnVersion=0), rows(*values), properties=known)

    write(uuid.uuid4(), 1)
    write(uuid.uuid4(), 1, 2)
    with pytest.raises(jjq.WriterConflict):
        write("my jobs", 1, 2)
    assert ids(store) == [1]


def test_a_table_that_spark_created_again_is_refused_until_a_reset(store):
    def restart(batch):
        store.create_topic("t", schema={"id": int}, exist_ok=True)
        writer = StreamWriter(sink(store).options, from_arrow_schema(rows().schema), False, is_first=True)
        known = {identity.QUERY_ID: "q", identity.BATCH_ID: str(batch)}
        writer.commit([run_task(writer, [rows(batch)], properties=known)], batch)

    restart(0)
    store.swap_topic(store.draft_topic("t", mode="overwrite"))  # TRUNCATE
    restart(1)
    store.delete_topic("t")
    refused_until_reset(store, lambda: restart(2))
    assert ids(store) == [2]


@pytest.mark.parametrize(("batches", "earlier_rows", "warnings"), [([3], 0, 1), ([3], 1, 0), ([0, 1], 0, 0)])
def test_a_query_that_ran_in_real_time_warns_of_a_table_without_rows(store, caplog, batches, earlier_rows, warnings):
    store.create_topic("t", schema={"id": int}).push_many([{"id": 1}] * earlier_rows)
    for batch in batches:  # real-time batches leave no writer
        writer = StreamWriter(sink(store).options, from_arrow_schema(rows().schema), False, is_first=True)
        known = {identity.QUERY_ID: "q", identity.BATCH_ID: str(batch)}
        writer.commit([run_task(writer, [rows()], properties=known)], batch)
    assert [each.args for each in caplog.records if each.name == "jjq.spark"] == [("t",)] * warnings


def test_a_new_query_under_an_old_writer_id_writes_again_after_a_reset(store):
    micro_batch(sink(store, writerId="w"), [rows(1)])
    refused_until_reset(store, lambda: micro_batch(sink(store, writerId="w"), [rows(1, 2)], query="new"))
    assert ids(store) == [1, 1, 2]


def test_a_stream_whose_topic_was_deleted_continues_once_it_is_created(store):
    micro_batch(sink(store), [rows(0)])
    store.delete_topic("t")
    with pytest.raises(jjq.TopicNotFound):
        micro_batch(sink(store), [rows(1)], 1)
    store.create_topic("t", schema={"id": int})
    micro_batch(sink(store), [rows(1)], 1)
    assert ids(store) == [1]


@pytest.mark.embedded
@pytest.mark.parametrize(
    ("columns", "warnings", "live"),
    [({}, 1, [1, 2]), ({"age": [3, None]}, 0, [1, 2]), ({"_deleted": [True, False]}, 0, [2])],
)
def test_a_delete_without_its_marker_gets_one_warning(store, caplog, columns, warnings, live):
    for batch in range(2):
        micro_batch(sink(store, key="id"), {LATE_TASK: rows(1, 2, name=[None, "b"], **columns)}, batch)
    assert sum("_deleted" in each for each in caplog.messages) == warnings
    assert store.topic("t").table()["id"].to_pylist() == live


def test_batch_with_a_topic_column_is_a_repeat_after_a_correction_but_not_a_recreation(store):
    def write(batch):
        micro_batch(sink(store, topic=None), [pa.record_batch({"topic": ["a", "b"], "value": [b"x", b"y"]})], batch)

    for name in "ab":
        store.create_topic(name)
    for batch in range(2):
        write(batch)
        draft = store.draft_topic("a", mode="overwrite")
        draft.push(b"corrected")
        store.swap_topic(draft)
        write(batch)
        assert [store.topic(name).describe()["records"] for name in "ab"] == [1, batch + 1]
    store.delete_topic("a")
    store.create_topic("a")
    with pytest.raises(jjq.WriterConflict):
        write(1)


def route(store, batch, query="query"):
    routed = pa.record_batch({"topic": ["a", "b"], "value": [b"%d" % batch] * 2})
    micro_batch(sink(store, topic=None), [routed], batch, query=query)


def values_by_topic(store):
    return {topic.name: topic.read().read_all()["value"].to_pylist() for topic in store.topics()}


def test_batch_with_a_topic_column_is_a_repeat_after_a_rename(store):
    for name in "ab":
        store.create_topic(name)
    route(store, 0)
    store.rename_topic("a", "old")
    store.create_topic("a")
    for batch in range(2):
        route(store, batch)
    assert values_by_topic(store) == {"old": [b"0"], "a": [b"1"], "b": [b"0", b"1"]}


def test_stream_with_a_topic_column_can_follow_the_advice_after_a_recreation(store):
    for name in "ab":
        store.create_topic(name)
    route(store, 0)
    store.delete_topic("a")
    store.create_topic("a")
    with pytest.raises(jjq.WriterConflict, match="new checkpoint"):
        route(store, 0)
    store.empty_topic("b")
    route(store, 0, query="new")
    assert values_by_topic(store) == {"a": [b"0"], "b": [b"0"]}


@pytest.mark.parametrize(("name", "erased"), [("a", True), ("c", False), ("c", True)])
@pytest.mark.slow
def test_batch_with_a_topic_column_is_a_repeat_after_further_corrections(store, name, erased):
    def write(topic, batch):
        micro_batch(sink(store, topic=None), [pa.record_batch({"topic": [topic], "value": [b"%d" % batch]})], batch)

    for batch in range(2):
        write("a", batch)
        store.overwrite_topic("a", store.topic("a").read().read_all())
    if erased:
        store.erase_replaced("a")
    if name != "a":
        store.rename_topic("a", name)
    for batch in (1, 2):
        write(name, batch)
    assert values_by_topic(store) == {name: [b"0", b"1", b"2"]}
