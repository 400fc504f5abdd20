"""The source and sink of real-time mode, without a JVM."""

import pickle
import random
from datetime import UTC, datetime

import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from jjq.api.produce.appending_stage import AppendingStage
from pyspark_jjq.adapter import real_time
from pyspark_jjq.adapter.table import CatalogTable
from pyspark_jjq.real_time import source as source_module
from tests.support import losses
from tests.support.costs import counting
from tests.support.interference import change_before
from tests.support.readers import advance, drain, json_round_trip, location_option, stream
from tests.support.tables import eager_snapshots, pass_history  # noqa: F401
from tests.support.writers import micro_batch
from tests.support.writers import sink as micro_batch_sink


def request(store, options):
    table = CatalogTable.of(store.topic("t"), changes=True).to_json()
    return {"store": location_option(store), "table": table, "options": {k: str(v) for k, v in options.items()}}


def loaded(role):
    return pickle.loads(pickle.dumps(role))


class Query:
    """Does what the Java adapter does for a source."""

    def __init__(self, store, **options):
        self.source = loaded(real_time.create_source(request(store, options))[1])
        self.driver = stream(store, startingOffsets="earliest", **options)
        self.driver.is_real_time = True
        self.at = json_round_trip(self.driver.initialOffset())

    def begin(self, index=0, count=1):
        self.end = json_round_trip(self.driver.latestOffset(self.at, self.driver.getDefaultReadLimit()))
        self.source.begin(index, count, self.at, self.end)
        self.taken = 0

    def take(self, count, seconds=0.05):
        """Return that many rows, or fewer if the source ends its batch."""
        rows = []
        while len(rows) < count and (message := self.source.next_message(seconds)) is not None:
            if message:
                batch = pa.ipc.read_record_batch(message, self.source.rows.arrow_schema).slice(0, count - len(rows))
                rows, self.taken = rows + batch.to_pylist(), len(batch)
        return rows

    def finish(self):
        self.end["topics"]["t"] |= json_round_trip(self.source.finish(self.taken))["partitions"]
        self.at = {"v": 1, "topics": self.end["topics"]}

    def batch(self, count):
        self.begin()
        rows = self.take(count)
        self.finish()
        return rows

    def catch_up(self):
        self.at, batches = drain(self.driver, self.at)
        return [row for rows in batches for row in rows]


def ids(rows):
    return sorted(row["id"] for row in rows)


def replace(store):
    store.overwrite_topic("t", pa.table({"id": [7]}))


def numbered(store, count, **settings):
    topic = store.create_topic("t", schema={"id": int}, sync="none", **settings)
    topic.push_table(pa.table({"id": range(count)}), key="id")
    return topic


@pytest.mark.slow
@pytest.mark.parametrize("sweep_rows", [7, 1000])
def test_batches_that_end_after_any_row_give_each_row_once(store, monkeypatch, sweep_rows):
    monkeypatch.setattr(source_module, "SWEEP_ROWS", sweep_rows)
    numbered(store, 200, partitions=5)
    query, rng = Query(store, where="id < 50 OR id >= 120"), random.Random(1)
    rows = [row for _ in range(12) for row in query.batch(rng.randrange(12))]
    assert ids(rows + query.catch_up()) == [*range(50), *range(120, 200)]


@pytest.mark.parametrize("count", [1, 17, 40])
def test_batch_can_end_among_records_that_arrived_during_it(store, count):
    topic, query = numbered(store, 1, partitions=3), Query(store, where="id < 41")
    query.begin()
    rows = query.take(1)
    topic.push_table(pa.table({"id": range(1, 50)}), key="id")
    rows += query.take(count, 60)
    query.finish()
    assert ids(rows + query.catch_up()) == list(range(41))


def test_task_reads_its_share_of_old_and_added_partitions(store):
    store.create_topic("t", partitions=2)
    query = Query(store)
    query.begin(1, 2)
    topic = store.alter_topic("t", partitions=4)
    for partition in range(4):
        topic.push(b"x", partition=partition)
    assert [row["partition"] for row in query.take(2)] == [1, 3]
    query.finish()
    assert sorted(row["partition"] for row in query.catch_up()) == [0, 2]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("happens", [losses.expire, losses.empty, losses.delete, losses.recreate])
def test_loss_during_a_batch_follows_the_policy(store, happens):
    losses.fill(store)
    strict, lenient = Query(store), Query(store, failOnDataLoss=False)
    for query in (strict, lenient):
        query.batch(2)
        query.begin()
    left = happens(store)
    with pytest.raises(jjq.DataLoss):
        strict.take(1)
    rows = lenient.take(1)
    lenient.finish()
    assert [row["value"].decode() for row in rows + lenient.batch(len(left) - len(rows))] == left


def test_records_removed_before_a_waiting_source_reads_them_are_a_loss(store):
    topic, query = numbered(store, 1), Query(store)
    query.begin()
    query.take(1)
    topic.push({"id": 1})
    topic.empty()
    with pytest.raises(jjq.DataLoss):
        query.take(1)


def test_overwrite_stops_a_waiting_source(store):
    numbered(store, 2)
    query = Query(store)
    query.begin()
    query.take(2)
    assert query.source.next_message(0.01) == b""
    replace(store)
    with pytest.raises(jjq.DataLoss):
        query.take(1)


@pytest.mark.usefixtures("eager_snapshots")
def test_base_is_read_in_one_batch_or_by_catching_up(store):
    topic = numbered(store, 30, partitions=2, key="id", history="1 day")
    topic.delete_many(range(10))
    pass_history(store)
    topic.push_many([{"id": each} for each in range(30, 40)])
    whole, cut = Query(store, latestByKey=False), Query(store, latestByKey=False)
    assert ids(whole.batch(29) + whole.batch(1)) == list(range(10, 40))
    cut.begin()
    cut.take(2)
    assert list(cut.source.finish(cut.taken)) == ["error"]
    assert ids(cut.catch_up()) == list(range(10, 40))
    topic.push({"id": 40})
    assert ids(cut.batch(1)) == [40]


def test_event_time_backlog_must_be_finished_first(store):
    topic = store.create_topic("t", schema={"id": int, "at": pa.timestamp("us", "UTC")})
    topic.push_many([{"id": n, "at": datetime(2020, 1, 20 - n, tzinfo=UTC)} for n in range(10)])
    replay, query = stream(store, startingOffsets="earliest", eventTimeOrder="at", maxOffsetsPerTrigger=3), Query(store)
    query.at, rows = advance(replay, replay.initialOffset())
    with pytest.raises(jjq.InvalidArgument):
        query.begin()
    rows += query.catch_up()
    topic.push({"id": 10})
    assert ids(rows + query.batch(1)) == list(range(11))


def test_schema_changes_are_noticed_during_a_batch(store):
    topic = store.create_topic("t", schema={"id": pa.int32()})
    topic.push({"id": 0})
    strict, lenient = Query(store), Query(store, failOnNewColumns=False)
    for query in (strict, lenient):
        query.begin()
        query.take(1)
    topic.push_table(pa.table({"id": [1], "more": [2]}), merge_schema=True)
    assert strict.take(1) == []
    strict.finish()
    with pytest.raises(jjq.SchemaMismatch):
        strict.begin()
    restarted = Query(store)
    restarted.at = strict.at
    assert [(row["id"], row["more"]) for row in restarted.batch(1)] == [(1, 2)]
    assert ids(lenient.take(1)) == [1]
    topic.push({"id": 1 << 40})
    with pytest.raises(jjq.SchemaMismatch):
        lenient.take(1)


@pytest.mark.embedded
def test_options_of_micro_batches_are_refused(store):
    numbered(store, 1)
    given = {"latestByKey": True, "readChangeFeed": True, "maxOffsetsPerTrigger": 5, "endingOffsets": "latest"}
    for name, value in (given | {"eventTimeOrder": "_timestamp", "writerId": "w"}).items():
        with pytest.raises(jjq.InvalidArgument) as raised:
            (real_time.create_sink if name == "writerId" else real_time.create_source)(request(store, {name: value}))
        assert raised.value.details["option"] == name


def sink_for(store, batch, **options):
    schema = from_arrow_schema(batch.schema).jsonValue()
    return real_time.create_sink(request(store, options) | {"schema": schema, "aggregates": False})


def message(batch):
    return batch.schema.serialize().to_pybytes() + batch.serialize().to_pybytes()


def write(store, columns, task=0, **options):
    sink = loaded(sink_for(store, batch := pa.record_batch(columns), **options))
    sink.begin(task)
    sink.write(message(batch))
    return lambda: sink.write(message(batch))


def test_sink_deletes_keys_and_adds_columns(store):
    numbered(store, 3, key="id", partitions=2)
    write(store, {"id": [0, 1], "n": [5, 6], "gone": [True, False]}, deleteColumn="gone", mergeSchema=True)()
    assert store.topic("t").table().sort_by("id").to_pydict() == {"id": [1, 2], "n": [6, None]}


def test_sink_keeps_headers_and_times_and_starts_in_the_partition_of_its_task(store):
    topic, at = store.create_topic("t", partitions=3, timestamps="producer"), datetime(2020, 1, 1, tzinfo=UTC)
    headers = [{"key": "h", "value": b"1"}]
    write(store, {"key": [None, "k"], "value": ["a", "b"], "headers": [headers] * 2, "timestamp": [at] * 2}, task=5)()
    rows = topic.read(metadata=["_partition", "_headers", "_timestamp"]).read_all().sort_by("value").to_pylist()
    assert rows[:2] == [{"value": b"a", "_partition": p, "_headers": headers, "_timestamp": at} for p in (0, 2)]


def test_sink_follows_several_replacements_during_one_write(store, monkeypatch):
    numbered(store, 1)
    again = write(store, {"id": [1]})
    unused = change_before(monkeypatch, AppendingStage, "_write", replace, [store] * 3)
    again()
    assert unused == []
    assert store.topic("t").read().read_all()["id"].to_pylist() == [7, 1]


def test_sink_follows_a_replaced_table_but_creates_none(store):
    numbered(store, 1)
    again = write(store, {"id": [1]})
    replace(store)
    again()
    assert store.topic("t").read().read_all()["id"].to_pylist() == [7, 1]
    store.delete_topic("t")
    with pytest.raises(jjq.TopicNotFound):
        again()


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.usefixtures("store")
def test_round_trips_do_not_grow_with_the_partitions(shared):
    store = shared.open()
    store.create_topic("t", schema={"id": int}, key="id", partitions=100)
    again, query = write(store, {"id": range(2000)}), Query(store, latestByKey=False)
    again()  # the second append has a one-time cost
    query.begin()
    query.take(4000)
    with counting() as writing:
        again()
    with counting() as reading:
        query.take(2000, 60)
    assert (writing.round_trips, reading.round_trips) == (1, 2)


@pytest.mark.parametrize(("resumes", "rows", "warnings"), [(True, 0, 1), (True, 1, 0), (False, 0, 0)])
def test_resumed_sink_warns_of_a_table_without_earlier_rows(store, caplog, resumes, rows, warnings):
    store.create_topic("t", schema={"id": int}, partitions=2).push_many([{"id": 1}] * rows)
    schema = from_arrow_schema(pa.schema({"id": pa.int64()})).jsonValue()
    real_time.create_sink(request(store, {}) | {"schema": schema, "aggregates": False, "resumes": resumes})
    assert [each.args for each in caplog.records if each.name == "jjq.spark"] == [("t",)] * warnings


def test_rows_without_keys_spread_over_the_partitions_across_batches(store):
    topic = store.create_topic("t", schema={"id": int}, partitions=3)
    sink = loaded(sink_for(store, batch := pa.record_batch({"id": [1]})))
    for _ in range(6):
        sink.begin(0)
        sink.write(message(batch))
    assert [each.end for each in topic.offsets()] == [2, 2, 2]


@pytest.mark.parametrize(("query", "batch", "written"), [("query", 3, [1, 2]), ("query", 4, [1]), ("other", 3, [1])])
def test_sink_resets_a_writer_only_for_its_own_unfinished_micro_batch(store, query, batch, written):
    topic = store.create_topic("t", schema={"id": int})
    micro_batch(micro_batch_sink(store), [pa.record_batch({"id": [1]})], 3)
    run = {
        "schema": from_arrow_schema(topic.schema).jsonValue(),
        "aggregates": False,
        "query_id": query,
        "batch": batch,
    }
    real_time.create_sink(request(store, {}) | run)
    micro_batch(micro_batch_sink(store), [pa.record_batch({"id": [2]})], 3)
    assert topic.read().read_all()["id"].to_pylist() == written
