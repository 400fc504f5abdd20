"""A change feed's commits in Spark: its columns, ranges of versions and times, and the ends of micro-batches."""

import itertools
import random

import pyarrow as pa
import pytest
from pyspark.sql.types import StructField, StructType

import jjq
from jjq.base.clock import to_us
from pyspark_jjq import versions
from pyspark_jjq.adapter.changes_clause import range_options
from pyspark_jjq.adapter.definition import topic_arguments
from tests.readers.model import moment
from tests.support.adapter_requests import Adapter
from tests.support.readers import advance, batch, rows, stream

COLUMNS = ["id", "n", "_change_type", "_commit_version", "_commit_timestamp"]


def create(store, name="t", **settings):
    return store.create_topic(name, **{"schema": {"id": int, "n": int}, "key": "id", "sync": "none"} | settings)


def commit(store, ids, n, name="t"):
    with store.stage() as stage:
        stage.write(name, pa.table({"id": ids, "n": [n] * len(ids)}))
        store.commit(stage.finish())


def read(store, reader_of, **options):
    reader = reader_of(store, readChangeFeed=True, **options)
    found = rows(reader, reader.partitions()) if reader_of is batch else advance(reader, reader.initialOffset())[1]
    return [row for row in found if row["_change_type"] != "update_preimage"]


def micro_batches(store, at=None, **options):
    """The values of `n` in each micro-batch."""
    reader = stream(store, readChangeFeed=True, **options)
    at = at or reader.initialOffset()
    while True:
        at, found = advance(reader, at)
        if not found:
            return
        yield sorted(row["n"] for row in found if row["_change_type"] != "update_preimage")


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("reader_of", [batch, stream])
@pytest.mark.parametrize("key", ["id", None])
def test_versions_select_changes_and_add_the_commit_columns(store, reader_of, key):
    topic = create(store, key=key, partitions=2)
    commit(store, [1], 1)
    commit(store, [1, 2], 2)
    topic.push({"id": 1, "n": 3})
    found = read(store, reader_of, startingVersion=2)
    expected = topic.change_feed(starting_version=2, metadata=COLUMNS[3:], where="_change_type != 'update_preimage'")
    assert list(found[0]) == COLUMNS
    assert sorted(tuple(row.values()) for row in found) == sorted(
        tuple(row.values()) for row in expected.read_all().to_pylist()
    )
    assert sorted(row["_commit_version"] for row in found) == [2, 2, 3]
    assert [list(row) for row in read(store, reader_of, where="_commit_version = 3")] == [COLUMNS[:3]]


def test_read_can_start_at_the_next_version(store):
    topic = create(store)
    commit(store, [1], 1)
    with pytest.raises(jjq.InvalidArgument):
        read(store, batch, startingVersion=3)
    assert read(store, batch, startingVersion=2) == []
    readers = [stream(store, readChangeFeed=True, startingVersion=start) for start in (2, "latest")]
    starts = [reader.initialOffset() for reader in readers]
    topic.push({"id": 2, "n": 2})
    assert [[row["_commit_version"] for row in advance(*pair)[1]] for pair in zip(readers, starts, strict=True)] == [
        [2]
    ] * 2
    assert [row["n"] for row in read(store, batch, startingVersion=0, endingVersion=1)] == [1]


@pytest.mark.parametrize(
    "options",
    [
        {"startingVersion": 1, "readChangeFeed": False},
        {"metadata": "_commit_version", "readChangeFeed": False},
        {"startingVersion": "first"},
        {"startingVersion": 1, "startingTimestamp": "-1 hour"},
        {"startingVersion": 2, "endingVersion": 1},
        {"endingVersion": 1, "subscribe": "t,u"},
    ],
)
def test_contradictory_options_are_refused(store, options):
    create(store), create(store, "u")
    with pytest.raises(jjq.InvalidArgument):
        batch(store, **{"readChangeFeed": True} | options)


def test_topic_without_a_schema_has_commit_columns(store):
    store.create_topic("t").push("a")
    assert [(row["value"], row["_commit_version"]) for row in read(store, batch, metadata="_commit_version")] == [
        (b"a", 1)
    ]


@pytest.mark.parametrize("reader_of", [batch, stream])
@pytest.mark.parametrize("timestamps", ["broker", "producer"])
def test_time_selects_a_staged_write_by_its_commit(store, reader_of, timestamps):
    create(store, key=None, timestamps=timestamps)
    commit(store, [1], 1)
    with store.stage() as stage:
        stage.write("t", pa.table({"id": [2], "n": [2]}))
        files, time = stage.finish(), moment().isoformat()
        store.commit(files)
    assert [row["n"] for row in read(store, batch, endingTimestamp=time)] == [1]
    assert [row["n"] for row in read(store, reader_of, startingTimestamp=time)] == [2]


def test_catalog_s_feed_has_hidden_commit_columns(store, monkeypatch):
    monkeypatch.setattr(versions, "SPARK", (4, 3))
    create(store)
    commit(store, [1], 1)
    adapter = Adapter(store)
    assert adapter.scan(adapter.table("t$feed")) == [(1, 1, "insert")]
    assert adapter.scan(adapter.table("t$feed"), columns=["n", "_commit_version"]) == [(1, 1)]


def test_micro_batches_end_between_commits(store):
    create(store, partitions=3)
    for n, size in enumerate([2, 2, 3, 7, 1, 1, 4]):
        commit(store, list(range(size)), n)
    expected = [[0, 0, 1, 1], [2] * 3, [3] * 4, [3, 3, 3, 4], [5], [6] * 4]
    assert list(micro_batches(store, maxOffsetsPerTrigger=4)) == expected


def test_checkpoint_inside_a_commit_resumes(store):
    create(store, partitions=2)
    for n in range(3):
        commit(store, list(range(6)), n)
    reader = stream(store, latestByKey=False, maxOffsetsPerTrigger=4)  # cuts as earlier releases did in a feed
    at, _ = advance(reader, reader.initialOffset())
    assert list(micro_batches(store, at, maxOffsetsPerTrigger=8)) == [[0, 0, *[1] * 6], [2] * 6]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("limit", [{"maxOffsetsPerTrigger": 9}, {"maxBytesPerTrigger": 15_000}])
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow
def test_no_write_that_fits_the_limit_is_divided(store, limit, seed):
    chance, sizes = random.Random(seed), {}
    topics = [create(store, name, key=None, partitions=3) for name in "tu"]
    for n in range(40):
        topic, sizes[n] = chance.choice(topics), chance.randint(1, 4)
        if chance.random() < 0.3:
            with store.stage() as stage:
                for _ in range(sizes[n]):
                    stage.write(topic, pa.table({"id": [0], "n": [n]}), partition=chance.randrange(3))
                store.commit(stage.finish())
        else:
            topic.push_many([{"id": 0, "n": n}] * sizes[n], partition=chance.randrange(3))
    found = list(micro_batches(store, subscribe="t,u", **limit))
    assert sorted((n, len(list(own))) for values in found for n, own in itertools.groupby(values)) == list(
        sizes.items()
    )
    assert 2 < len(found) < 40
    assert max(map(len, found)) <= limit.get("maxOffsetsPerTrigger", 100)


@pytest.mark.parametrize(
    ("start", "end", "inclusive", "expected"),
    [("1", None, True, [1, 2, 3]), ("1", "3", False, [2]), ("3", None, False, []), ("2", "2", False, [])],
)
def test_changes_clause_is_a_read_of_the_feed(store, monkeypatch, start, end, inclusive, expected):
    monkeypatch.setattr(versions, "SPARK", (4, 2))
    create(store)
    for n in (1, 2, 3):
        commit(store, [n], n)
    clause = {"deduplication": "dropCarryovers", "unit": "version", "start": start, "end": end}
    given = {"changes_clause": clause | {"includes_start": inclusive, "includes_end": inclusive}}
    adapter = Adapter(store)
    found = adapter.scan(adapter.table("t", **given), options={"startingVersion": start}, **given)
    assert [row[:4] for row in found] == [(n, n, "insert", n) for n in expected]


def test_auto_cdc_s_own_column_may_be_not_null_but_type_2_has_no_key():
    own = StructField("__spark_autocdc_metadata", StructType().add("sequence", "long", False), False)
    columns = StructType().add("id", "long").add(own)
    assert topic_arguments(columns, {"key": "id"}, {}, changes=False)["schema"].field(own.name).nullable
    with pytest.raises(jjq.InvalidArgument):
        topic_arguments(columns.add("__START_AT", "long").add("__END_AT", "long"), {"key": "id"}, {}, changes=False)


@pytest.mark.parametrize("reader_of", [batch, stream])
def test_read_that_ends_at_a_time_ends_a_version(store, reader_of):
    (topic := create(store)).push({"id": 1, "n": 1})
    time = moment().isoformat()
    topic.push({"id": 2, "n": 2})
    reader = reader_of(store, readChangeFeed=True, startingVersion=0, endingTimestamp=time)
    if reader_of is stream:
        reader.prepareForTriggerAvailableNow()
    found = rows(reader, reader.partitions()) if reader_of is batch else advance(reader, reader.initialOffset())[1]
    assert [(row["n"], row["_commit_version"]) for row in found] == [(1, 1)]
    assert [row["n"] for row in read(store, batch, startingVersion=2)] == [2]


def test_batch_from_a_version_cannot_end_inside_a_recorded_one(store):
    (topic := create(store)).push({"id": 1, "n": 1})
    time = moment().isoformat()
    topic.push({"id": 2, "n": 2})
    topic.versions()
    with pytest.raises(jjq.InvalidArgument):
        read(store, batch, startingVersion=0, endingTimestamp=time)


@pytest.mark.slow
@pytest.mark.parametrize("timestamps", ["broker", "producer"])
@pytest.mark.parametrize("reader_of", [batch, stream])
def test_ending_timestamp_of_a_commit_needs_a_choice(store, reader_of, timestamps):
    create(store, timestamps=timestamps)
    for n in (1, 2, 3):
        commit(store, [n], n)
    time = read(store, batch, startingVersion=2)[0]["_commit_timestamp"].isoformat()

    def read_until(**options):
        reader = reader_of(store, readChangeFeed=True, endingTimestamp=time, **options)
        if reader_of is batch:
            return [row["n"] for row in rows(reader, reader.partitions())]
        reader.prepareForTriggerAvailableNow()
        return [row["n"] for row in advance(reader, reader.initialOffset())[1]]

    with pytest.raises(jjq.InvalidArgument) as raised:
        read_until()
    assert raised.value.details["option"] == "endingTimestamp"
    assert sorted(read_until(endingBoundInclusive=True)) == [1, 2]
    assert read_until(endingBoundInclusive=False) == [1]


@pytest.mark.parametrize(("includes_end", "expected"), [(True, [1, 2]), (False, [1])])
def test_changes_clause_may_end_at_a_commit(store, includes_end, expected):
    create(store)
    for n in (1, 2, 3):
        commit(store, [n], n)
    time = read(store, batch, startingVersion=2)[0]["_commit_timestamp"]
    clause = {"deduplication": "none", "unit": "time", "start": 0, "includes_start": True}
    options = range_options(clause | {"end": to_us(time), "includes_end": includes_end})
    assert sorted(row["n"] for row in read(store, batch, **options)) == expected


def test_producer_s_timestamp_at_the_end_is_no_commit(store):
    topic = create(store, key=None, timestamps="producer")
    times = [moment(), moment()]
    for n, time in enumerate(times):
        topic.push({"id": 1, "n": n}, timestamp=time, partition=0)
    assert [row["n"] for row in read(store, batch, endingTimestamp=times[1].isoformat())] == [0]


@pytest.mark.embedded
@pytest.mark.parametrize("options", [{"readChangeFeed": True}, {"endingTimestamp": "-1 hour"}])
def test_inclusive_end_needs_a_feed_and_a_time(store, options):
    create(store, key=None)
    with pytest.raises(jjq.InvalidArgument) as raised:
        batch(store, endingBoundInclusive=True, **options)
    assert raised.value.details["option"] == "endingBoundInclusive"


@pytest.mark.parametrize("reader_of", [batch, stream])
def test_feed_from_version_zero_has_a_first_overwrite(store, reader_of):
    create(store, key=None)
    store.overwrite_topic("t", [{"id": 1, "n": 1}])
    assert [(row["n"], row["_commit_version"]) for row in read(store, reader_of, startingVersion=0)] == [(1, 1)]
