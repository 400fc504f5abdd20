"""Whether a format("jjq") read of a keyed topic gives its rows or its changes, if no option says so."""

import json
from types import SimpleNamespace

import pytest
from pyspark.sql.types import BooleanType, LongType, StructType

import jjq
from tests.readers.model import moment
from tests.support.adapter_requests import ID, NAME, Adapter, Frame
from tests.support.readers import adapter_stream, advance, batch, rows, source, stream
from tests.support.tables import pass_history

CURRENT = [(1, "Ann"), (3, "Cy")]
CHANGES = [(1, "Ann"), (1, "old"), (2, "Bob"), (2, None), (3, "Cy")]


def create_users(store, name="t", **settings):
    topic = store.create_topic(name, schema={"id": int, "name": str}, key="id", **settings)
    topic.push_many([{"id": 1, "name": "old"}, {"id": 2, "name": "Bob"}, {"id": 1, "name": "Ann"}])
    topic.delete(2)
    topic.push({"id": 3, "name": "Cy"})
    return topic


def pairs(found_rows):
    return sorted(((row["id"], row["name"]) for row in found_rows), key=repr)


def read_both_ways(store, **options):
    """Return a read's columns and rows, after checking that they are the same with and without the adapter."""
    frame = Frame(store, **options)
    plain_rows = frame.plain_rows()
    assert frame.rows() == plain_rows
    assert frame.rows() == plain_rows  # a later use
    assert frame.ask("count").reply["count"] == len(plain_rows) or "where" in options
    return frame.schema.names, pairs(plain_rows)


@pytest.mark.parametrize(
    ("options", "columns", "expected"),
    [
        ({}, ["id", "name"], CURRENT),
        ({"columns": "name,id"}, ["name", "id"], CURRENT),
        ({"metadata": "_partition"}, ["id", "name", "_partition"], CURRENT),
        ({"where": "name in ('old', 'Cy', '_deleted')"}, ["id", "name"], [(3, "Cy")]),
        ({"endingOffsets": '{"t":{"0":3}}'}, ["id", "name"], [(1, "Ann"), (2, "Bob")]),
        ({"readChangeFeed": False}, ["id", "name"], CURRENT),
        ({"liveRead": True}, ["id", "name"], CURRENT),
        ({"latestByKey": True, "metadata": "_offset"}, ["id", "name", "_offset"], CURRENT),
        ({"latestByKey": False}, ["id", "name", "_deleted"], CHANGES),
        ({"startingOffsets": "earliest"}, ["id", "name", "_deleted"], CHANGES),
        ({"startingTimestamp": "-1 hour"}, ["id", "name", "_deleted"], CHANGES),
        ({"includeDeletes": True}, ["id", "name", "_deleted"], CHANGES),
        ({"columns": "id,name,_deleted"}, ["id", "name", "_deleted"], CHANGES),
        ({"metadata": "_offset"}, ["id", "name", "_deleted", "_offset"], CHANGES),
        ({"where": "_deleted"}, ["id", "name", "_deleted"], [(2, None)]),
        ({"where": "_offset = 0"}, ["id", "name", "_deleted"], [(1, "old")]),
    ],
    ids=str,
)
@pytest.mark.embedded
def test_options_decide_between_rows_and_changes(store, options, columns, expected):
    create_users(store)
    assert read_both_ways(store, topic="t", **options) == (columns, expected)


@pytest.mark.embedded
def test_schema_with_deleted_asks_for_the_changes(store):
    def read(schema):
        reader = source(store).reader(schema)
        return pairs(rows(reader, reader.partitions()))

    create_users(store)
    assert read(StructType([ID, NAME])) == CURRENT
    assert read(StructType([ID, NAME]).add("_deleted", BooleanType())) == CHANGES
    with pytest.raises(jjq.InvalidArgument, match="_deleted"):
        read(StructType([ID, NAME]).add("_offset", LongType()))


def test_rows_include_those_of_a_base(store):
    create_users(store, history="1 day", partitions=2)
    pass_history(store, "t")
    assert read_both_ways(store, topic="t") == (["id", "name"], CURRENT)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{"latestByKey": False}, {"startingOffsets": "earliest"}, {"startingOffsets": '{"t":{"0":-2,"1":-2}}'}],
    ids=str,
)
def test_copy_of_the_changes_has_the_rows_that_a_vacuum_moved_to_the_base(store, options):
    topic = create_users(store, partitions=2)
    store.vacuum("t", 0)
    topic.delete(3)
    changes = read_both_ways(store, topic="t", **options)
    assert changes == (["id", "name", "_deleted"], [*CURRENT, (3, None)])


def test_read_of_the_changes_cannot_start_at_a_time_within_the_base(store):
    topic = store.create_topic("t", schema={"id": int}, key="id")
    topic.push_many([{"id": 1}, {"id": 1}])
    store.vacuum("t", hours=0)
    topic.push({"id": 2})
    with pytest.raises(jjq.DataLoss):
        batch(store, startingTimestamp="2020-01-01T00:00:00Z").partitions()
    reader = batch(store, startingTimestamp="2020-01-01T00:00:00Z", failOnDataLoss=False)
    assert [row["id"] for row in rows(reader, reader.partitions())] == [2]


@pytest.mark.embedded
def test_stream_behind_a_vacuum_gets_every_row_with_a_new_checkpoint(store):
    create_users(store)
    reader = stream(store, latestByKey=False, maxOffsetsPerTrigger=1)
    position, _ = advance(reader, reader.initialOffset())
    store.vacuum("t", 0)
    with pytest.raises(jjq.DataLoss, match="new checkpoint"):
        advance(reader, position)
    reader = stream(store, latestByKey=False, startingOffsets="earliest")
    assert pairs(advance(reader, reader.initialOffset())[1]) == CURRENT


@pytest.mark.embedded
def test_assigned_partitions_have_their_current_rows(store):
    create_users(store, partitions=2)
    by_partition = [read_both_ways(store, assign=json.dumps({"t": [p]}))[1] for p in range(2)]
    assert sorted(by_partition[0] + by_partition[1]) == CURRENT


@pytest.mark.slow
def test_version_and_ending_time_give_the_table_of_that_time(store):
    topic = store.create_topic("t", schema={"id": int, "name": str})
    topic.push({"id": 1, "name": "old"})
    without_key = moment(), topic.versions()[0].version
    topic = store.alter_topic("t", key="id")
    topic.push({"id": 1, "name": "Ann"})
    with_key = moment(), topic.versions()[0].version
    topic.delete(1)
    for (time, version), expected in ((without_key, [(1, "old")]), (with_key, [(1, "Ann")])):
        assert read_both_ways(store, topic="t", endingTimestamp=time.isoformat()) == (["id", "name"], expected)
        assert read_both_ways(store, topic="t", versionAsOf=version) == (["id", "name"], expected)


@pytest.mark.embedded
def test_key_that_is_added_after_load_gives_the_current_rows(store):
    store.create_topic("t", schema={"id": int, "name": str}).push({"id": 1, "name": "old"})
    frame = Frame(store, topic="t")
    store.alter_topic("t", key="id").push({"id": 1, "name": "Ann"})
    assert pairs(frame.rows()) == pairs(frame.plain_rows()) == [(1, "Ann")]


@pytest.mark.embedded
def test_compacted_topic_without_a_schema_stays_a_log(store):
    store.create_topic("t", cleanup_policy="compact").push_many([b"old", b"new"], keys=["k", "k"])
    assert [row["value"] for row in Frame(store, topic="t").rows()] == [b"new", b"old"]
    reader = stream(store, startingOffsets="earliest")
    assert len(advance(reader, reader.initialOffset())[1]) == 2


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("selection", [{"subscribe": "t,u"}, {"subscribePattern": "t|u"}], ids=str)
def test_several_topics_must_choose(store, selection):
    create_users(store)
    create_users(store, "u")
    with pytest.raises(jjq.InvalidArgument) as refusal:
        batch(store, **selection)
    assert refusal.value.details["option"] == "latestByKey"
    assert read_both_ways(store, latestByKey=True, **selection)[1] == sorted(CURRENT * 2)
    for choice in ({"latestByKey": False}, {"startingOffsets": "earliest"}):
        assert read_both_ways(store, **choice, **selection)[1] == sorted(CHANGES * 2, key=repr)


@pytest.mark.embedded
def test_pattern_must_choose_even_if_it_matches_one_topic(store):
    create_users(store)
    with pytest.raises(jjq.InvalidArgument, match="latestByKey"):
        batch(store, subscribePattern="t.*")


@pytest.mark.embedded
@pytest.mark.parametrize("create", [stream, adapter_stream])
@pytest.mark.parametrize("options", [{}, {"metadata": "_offset"}, {"readChangeFeed": False}], ids=str)
def test_stream_must_ask_for_the_changes(store, create, options):
    create_users(store)
    with pytest.raises(jjq.InvalidArgument) as refusal:
        create(store, startingOffsets="earliest", subscriber="job", **options)
    assert refusal.value.details["option"] == "latestByKey"
    assert store.subscribers() == []
    reader = create(store, startingOffsets="earliest", latestByKey=False, **options)
    assert pairs(advance(reader, reader.initialOffset())[1]) == CHANGES


@pytest.mark.embedded
def test_stream_is_refused_when_its_pattern_finds_a_keyed_topic(store):
    schema = StructType([ID, NAME]).add("_deleted", BooleanType())
    reader = source(store, subscribePattern="t.*", startingOffsets="earliest").streamReader(schema)
    start = reader.initialOffset()
    create_users(store)
    with pytest.raises(jjq.InvalidArgument, match="latestByKey"):
        advance(reader, start)


@pytest.mark.embedded
def test_stream_of_the_catalogs_changes_needs_no_option(store):
    create_users(store)
    adapter = Adapter(store)
    _, reader = adapter.call("stream", table=adapter.table("changes/t"))
    assert pairs(advance(reader, reader.initialOffset())[1]) == CHANGES


@pytest.fixture
def run_in_micro_batch(monkeypatch):
    """Returns a function that runs a plan's tasks as a micro-batch, or with None a batch query, does."""
    properties = {}
    monkeypatch.setattr("pyspark_jjq.read.stale_plans.SPARK", (4, 1))
    context = SimpleNamespace(getLocalProperty=properties.get)
    monkeypatch.setattr("pyspark.TaskContext.get", lambda: context)

    def run(batch_id, reader, tasks):
        properties.clear()
        if batch_id is not None:
            properties.update({"sql.streaming.queryId": "query", "streaming.sql.batchId": str(batch_id)})
        return [row["id"] for row in rows(reader, tasks)]

    return run


@pytest.mark.parametrize("first_ids", [[], [1]], ids=["empty", "filled"])
def test_plan_that_a_later_micro_batch_reuses_is_refused_after_a_change(store, run_in_micro_batch, first_ids):
    topic = store.create_topic("t", schema={"id": int})
    topic.push_many([{"id": n} for n in first_ids])
    reader = batch(store)
    tasks = reader.partitions()
    assert run_in_micro_batch(0, reader, tasks) == first_ids
    assert run_in_micro_batch(1, reader, tasks) == first_ids
    topic.push({"id": 2})
    with pytest.raises(jjq.InvalidArgument) as refusal:
        run_in_micro_batch(2, reader, tasks)
    assert refusal.value.details["option"] == "liveRead"


@pytest.mark.embedded
@pytest.mark.parametrize("has_run", [False, True])
def test_plan_from_before_the_stream_is_refused_in_its_first_micro_batch(store, run_in_micro_batch, has_run):
    topic = store.create_topic("t", schema={"id": int})
    topic.push({"id": 1})
    reader = batch(store)
    tasks = reader.partitions()
    topic.push({"id": 2})
    if has_run:
        assert run_in_micro_batch(None, reader, tasks) == [1]
    with pytest.raises(jjq.InvalidArgument):
        run_in_micro_batch(0, reader, tasks)


@pytest.mark.embedded
@pytest.mark.parametrize(
    ("options", "expected"),
    [({"liveRead": False}, [1]), ({"liveRead": True}, [1, 2]), ({"endingOffsets": '{"t":{"0":1}}'}, [1])],
)
def test_change_does_not_stop_other_plans(store, run_in_micro_batch, options, expected):
    topic = store.create_topic("t", schema={"id": int})
    topic.push({"id": 1})
    reader = batch(store, **options)
    tasks = reader.partitions()
    run_in_micro_batch(0, reader, tasks)
    topic.push({"id": 2})
    assert run_in_micro_batch(1, reader, tasks) == expected


@pytest.mark.embedded
@pytest.mark.parametrize("create", [batch, stream])
def test_checkpoint_location_is_refused_on_a_read(store, create):
    store.create_topic("t")
    with pytest.raises(jjq.InvalidArgument) as refusal:
        create(store, checkpointLocation="/checkpoints/job")
    assert refusal.value.details["option"] == "checkpointLocation"
