"""The option readChangeFeed. `tests/readers` compares its rows with a model."""

import pytest
from pyspark.sql.types import StructType

import jjq
from pyspark_jjq import versions
from pyspark_jjq.read.legacy_stream import LegacyStreamReader
from tests.readers.model import moment
from tests.support.adapter_requests import Adapter
from tests.support.readers import advance, batch, drain, rows, source, stream
from tests.support.tables import pass_history


@pytest.fixture
def topic(store):
    topic = store.create_topic("t", schema={"id": int, "n": int}, key="id", sync="none")
    topic.push_many([{"id": 1, "n": 10}, {"id": 1, "n": 11}])
    return topic


def images(found):
    return [(row["n"], row["_change_type"]) for row in found]


def test_columns_and_metadata_surround_the_change_type(store, topic):
    reader = batch(
        store, readChangeFeed=True, columns="n", metadata="_offset", where="_change_type = 'update_preimage'"
    )
    assert [tuple(row.values()) for row in rows(reader, reader.partitions())] == [(10, "update_preimage", 1)]


def test_repeated_micro_batch_has_the_same_rows(store, topic):
    reader = stream(store, readChangeFeed=True, maxOffsetsPerTrigger=1)
    start, _ = advance(reader, reader.initialOffset())
    end, first = advance(reader, start)
    topic.delete(1)
    drain(reader, end)
    again = stream(store, readChangeFeed=True)
    assert rows(again, again.partitions(start, end)) == first
    assert images(first) == [(10, "update_preimage"), (11, "update_postimage")]


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["redact", "trim"])
def test_readers_warn_once_when_they_pass_a_removal(store, caplog, monkeypatch, operation):
    def warnings_of(read):
        caplog.clear()
        read()
        return len([record for record in caplog.records if record.name == "jjq.topic"])

    monkeypatch.setattr("jjq.engine.redaction_state.RECHECK_S", 0)
    topic = store.create_topic("t", schema={"n": int}, sync="none")
    topic.push_many([{"n": 1}, {"n": 2}])
    running = stream(store, readChangeFeed=True)
    at, _ = drain(running, running.initialOffset())
    before = moment().isoformat()
    if operation == "redact":
        store.redact("t", "n = 1")
    else:
        topic.trim({0: 1})
    topic.push({"n": 3})

    assert warnings_of(lambda: advance(running, at)) == 1
    assert warnings_of(lambda: advance(running, at)) == 0
    assert warnings_of(lambda: advance(stream(store, readChangeFeed=True), at)) == 1
    assert warnings_of(batch(store, readChangeFeed=True, startingTimestamp=before).partitions) == 1
    new = stream(store, readChangeFeed=True)
    assert warnings_of(lambda: drain(new, new.initialOffset())) == 0


def test_stream_behind_the_base_stops(store, topic):
    reader = stream(store, readChangeFeed=True, maxOffsetsPerTrigger=1)
    at, _ = advance(reader, reader.initialOffset())
    pass_history(store)
    topic.delete(1)
    with pytest.raises(jjq.DataLoss):
        advance(reader, at)
    assert images(advance(stream(store, readChangeFeed=True, failOnDataLoss=False), at)[1]) == [(11, "delete")]


def test_emptying_stops_only_streams_that_have_read_the_rows(store, topic):
    other = store.create_topic("u", schema={"id": int, "n": int})
    old, new = (stream(store, readChangeFeed=True, subscribe="t,u") for _ in range(2))
    before, _ = drain(old, old.initialOffset())
    topic.empty()
    after = new.initialOffset()
    for each in (other, other, topic):
        each.push({"id": 1, "n": 12})
        after, found = advance(new, after)
        assert images(found) == [(12, "insert")]
    with pytest.raises(jjq.DataLoss):
        advance(old, before)
    legacy = LegacyStreamReader(new.options, new.rows, [topic, other])
    end = legacy.latestOffset()
    assert images(rows(legacy, legacy.partitions(legacy.initialOffset(), end))) == [(12, "insert")] * 3


@pytest.mark.slow
@pytest.mark.parametrize(("start", "restarts"), [("earliest", False), ("earliest", True), ("latest", False)])
def test_emptying_stops_an_idle_stream(store, topic, start, restarts):
    reader = stream(store, readChangeFeed=True, startingOffsets=start)
    at, _ = drain(reader, reader.initialOffset())
    topic.empty()
    with pytest.raises(jjq.DataLoss):
        advance(stream(store, readChangeFeed=True) if restarts else reader, at)


def test_reads_that_would_mix_up_the_images_are_refused(store, topic):
    with pytest.raises(jjq.InvalidArgument):
        batch(store, readChangeFeed=True, latestByKey=True)
    feed, schema = source(store, readChangeFeed=True), StructType().add("n", "long")
    with pytest.raises(jjq.InvalidArgument):
        feed.reader(schema)
    reader = feed.reader(schema.add("_change_type", "string"))
    assert len(rows(reader, reader.partitions())) == 3


@pytest.mark.slow
@pytest.mark.parametrize("is_replaced", [False, True])
def test_stream_from_a_time_before_rows_were_removed_is_a_loss(store, topic, is_replaced):
    def read(**options):
        reader = stream(store, readChangeFeed=True, **options)
        return images(advance(reader, reader.initialOffset())[1])

    before = moment().isoformat()
    if is_replaced:
        topic = store.swap_topic(store.draft_topic("t", schema={"id": int, "n": int}, key="id"))
    else:
        topic.empty()
    after = moment().isoformat()
    topic.push({"id": 1, "n": 12})
    with pytest.raises(jjq.DataLoss):
        read(startingTimestamp=before)
    assert read(startingTimestamp=before, failOnDataLoss=False) == [(12, "insert")]
    assert read(startingTimestamp=after) == read() == [(12, "insert")]


def read_feed(store, create, **options):
    reader = create(store, readChangeFeed=True, **options)
    if create is batch:
        return images(rows(reader, reader.partitions()))
    _, batches = drain(reader, reader.initialOffset())
    return images(row for found in batches for row in found)


@pytest.mark.parametrize("create", [batch, stream])
@pytest.mark.parametrize("timestamps", ["broker", "producer"])
@pytest.mark.slow
def test_starting_time_allows_quiet_partitions_and_later_corrections(store, caplog, create, timestamps):
    topic = store.create_topic("t", schema={"n": int}, partitions=2, timestamps=timestamps)
    topic.push({"n": 1}, partition=0)
    time = moment().isoformat()
    topic.push({"n": 2}, partition=1)
    assert read_feed(store, create, startingTimestamp=time) == [(2, "insert")]
    assert ("ReadPoint" in caplog.text) == (timestamps == "producer")
    store.delete_rows("t", "n = 1")
    assert read_feed(store, create, startingTimestamp=time) == [(2, "insert"), (1, "delete")]
    store.erase_replaced("t")
    with pytest.raises(jjq.DataLoss):
        read_feed(store, create, startingTimestamp=time)


def test_feed_table_can_be_read_on_every_spark_but_never_changed(store, topic, monkeypatch):
    monkeypatch.setattr(versions, "SPARK", (4, 0))
    adapter = Adapter(store)
    feed = adapter.table("T$Feed")
    for operation, arguments in [
        ("load", {"name": "t$feed", "privileges": ["INSERT"]}),
        ("load", {"name": "t$feed", "timestamp": 0}),
        ("drop", {"name": "t$feed"}),
        ("truncate", {"table": feed}),
        ("scan", {"table": adapter.table("t"), "options": {"readChangeFeed": "true"}}),
    ]:
        with pytest.raises(jjq.InvalidArgument):
            adapter.ask(operation, **arguments)
    with pytest.raises(jjq.InvalidArgument):
        adapter.writer(StructType().add("id", "long").add("n", "long"), streaming=True, table=feed)
    assert adapter.scan(feed) == [(1, 10, "insert"), (1, 10, "update_preimage"), (1, 11, "update_postimage")]


@pytest.mark.slow
def test_added_key_stops_a_feed_and_a_new_one_has_the_later_changes(store):
    store.create_topic("t", schema={"id": int, "n": int}).push_many([{"id": 1, "n": 10}, {"id": 2, "n": 20}])
    reader = stream(store, readChangeFeed=True)
    end, _ = advance(reader, reader.initialOffset())
    store.delete_rows("t", "id = 2")
    end, deleted_rows = advance(stream(store, readChangeFeed=True), end)
    assert images(deleted_rows) == [(20, "delete")]
    with pytest.raises(jjq.InvalidArgument):
        stream(store, readChangeFeed=True, skipChangeCommits=True)

    draft = store.draft_topic("t", mode="overwrite", key="id")
    draft.push_table(store.topic("t").read().read_all())
    store.swap_topic(draft)
    with pytest.raises(jjq.DataLoss) as loss:  # the advice also asks for a new checkpoint
        advance(stream(store, readChangeFeed=True), end)
    assert "skipChangeCommits" not in str(loss.value)
    reader = stream(store, readChangeFeed=True)
    end, first_rows = advance(reader, reader.initialOffset())
    store.delete_rows("t", "id = 1")
    _, later_rows = advance(reader, end)
    assert images(first_rows + later_rows) == [(10, "insert"), (10, "delete")]
