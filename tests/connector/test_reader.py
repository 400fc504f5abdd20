"""The connector's readers on a real store, called as Spark calls them but in this process, so without a JVM."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pytest
from pyspark.sql.streaming.datasource import ReadMaxRows

import jjq
from jjq.errors import InvalidArgument, OffsetOutOfRange, StoreNotFound, TopicNotFound
from pyspark_jjq.stores import open_store
from tests.support.readers import ALL, batch, close_stores, json_round_trip, number, rows, source, stream, values

ROOT = Path(__file__).parents[2]

# --- ranges of a batch


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, number(10)),
        ({"startingOffsets": '{"t":{"0":4}}'}, number(6, 4)),
        ({"startingOffsets": '{"t":{"0":4}}', "endingOffsets": '{"t":{"0":6}}'}, number(2, 4)),
        ({"startingOffsets": '{"t":{"0":-2}}', "endingOffsets": '{"t":{"0":-1}}'}, number(10)),
        ({"startingOffsets": "latest"}, []),
        ({"startingOffsets": '{"t":"earliest"}', "endingOffsets": "latest"}, number(10)),
        ({"startingOffsets": '{"t":{"0":10}}'}, []),
        ({"startingTimestamp": "1357034403000"}, number(7, 3)),
        ({"startingTimestamp": "2013-01-01T10:00:02.5Z"}, number(7, 3)),
        ({"startingTimestamp": "2013-01-01T11:00:03+01:00", "endingTimestamp": "1357034405000"}, number(2, 3)),
        ({"startingTimestamp": "0"}, number(10)),
        ({"endingTimestamp": "2030-01-01T00:00:00Z"}, number(10)),
        ({"endingTimestamp": "2000-01-01T00:00:00Z"}, []),
        ({"startingTimestamp": "2030-01-01T00:00:00Z", "startingOffsetsByTimestampStrategy": "latest"}, []),
        ({"startingOffsetsByTimestamp": '{"t":{"0":1357034409000}}'}, number(1, 9)),
        ({"startingTimestamp": "1357034405000", "endingTimestamp": "1357034403000"}, []),
    ],
)
@pytest.mark.slow
def test_a_batch_reads_the_range_that_was_asked_for(
    store: jjq.Store, options: dict[str, str], expected: list[bytes]
) -> None:
    topic = store.create_topic("t", timestamps="producer")
    for i, value in enumerate(number(10)):
        topic.push(value, timestamp=1357034400_000_000 + i * 1_000_000)
    reader = batch(store, **options)
    assert values(reader, reader.partitions()) == expected


def test_a_relative_time_starts_that_long_ago(store: jjq.Store) -> None:
    topic = store.create_topic("t")
    topic.push(b"now")
    reader = batch(store, startingTimestamp="-1 hour")
    assert values(reader, reader.partitions()) == [b"now"]


@pytest.mark.parametrize(
    ("options", "error", "says"),
    [
        ({"startingOffsets": '{"t":{"0":11}}'}, OffsetOutOfRange, "starting offset 11 .* beyond its end 10"),
        ({"endingOffsets": '{"t":{"0":11}}'}, OffsetOutOfRange, "ending offset 11 .* beyond its end 10"),
        ({"startingOffsets": '{"t":{"1":0}}'}, InvalidArgument, "missing: 0; unexpected: 1"),
        ({"startingOffsets": '{"t":{}}'}, InvalidArgument, "missing: 0"),
        (
            {"startingOffsets": '{"t":{"0":5}}', "endingOffsets": '{"t":{"0":4}}'},
            InvalidArgument,
            "would end at 4, before it starts at 5",
        ),
        ({"startingTimestamp": "2999-01-01T00:00:00Z"}, InvalidArgument, "startingOffsetsByTimestampStrategy"),
        ({"startingOffsetsByTimestamp": '{"t":{"3":0}}'}, InvalidArgument, "missing: 0; unexpected: 3"),
    ],
)
def test_unavailable_range_is_refused(
    store: jjq.Store, options: dict[str, str], error: type[Exception], says: str
) -> None:
    store.create_topic("t").push_many(number(10))
    with pytest.raises(error, match=says):
        batch(store, **options).partitions()


def test_missing_topic_suggests_the_closest_name(store: jjq.Store) -> None:
    store.create_topic("flights")
    with pytest.raises(TopicNotFound, match="flights"):
        source(store, subscribe="flihgts").schema()


def test_topics_that_differ_are_not_read_together(store: jjq.Store) -> None:
    store.create_topic("a")
    store.create_topic("b", schema=pa.schema([("x", pa.int64())]))
    store.create_topic("c", schema=pa.schema([("y", pa.int32())]))
    with pytest.raises(InvalidArgument, match=r"'b'.*'a'"):
        source(store, subscribe="a,b").schema()
    with pytest.raises(InvalidArgument, match=r"'b'.*'c'"):
        source(store, subscribe="b,c").schema()


def test_missing_column_suggests_the_closest_name(store: jjq.Store) -> None:
    store.create_topic("t", schema=pa.schema([("carrier", pa.string())]))
    with pytest.raises(InvalidArgument, match=r"'carier'.*carrier"):
        source(store, columns="carier").schema()
    store.create_topic("plain")
    with pytest.raises(InvalidArgument, match="metadata"):
        source(store, subscribe="plain", metadata="_offset").schema()


@pytest.mark.parametrize("column", ["timestampType", "partition", "headers", "value", "key"])
def test_single_column_read_has_one_row_per_record(store: jjq.Store, column: str) -> None:
    store.create_topic("t").push_many(number(3))
    reader = batch(store, columns=column)
    assert len(rows(reader, reader.partitions())) == 3


def test_a_read_without_columns_is_refused(store: jjq.Store) -> None:
    from pyspark.sql.types import StructType

    store.create_topic("t").push_many(number(3))
    with pytest.raises(InvalidArgument, match="has no columns"):
        source(store).reader(StructType([]))


def test_invalid_path_is_refused(store: jjq.Store) -> None:
    with pytest.raises(InvalidArgument, match="path"):
        source(store, path="/data\0jjq").schema()


def test_a_schema_given_by_the_user_chooses_columns_and_must_have_their_types(store: jjq.Store) -> None:
    from pyspark.sql.types import IntegerType, LongType, StringType, StructField, StructType

    topic = store.create_topic("t", schema=pa.schema([("a", pa.int64()), ("b", pa.string())]))
    topic.push({"a": 1, "b": "x"})
    wanted = StructType([StructField("b", StringType()), StructField("_offset", LongType())])
    reader = source(store).reader(wanted)
    assert rows(reader, reader.partitions()) == [{"b": "x", "_offset": 0}]
    with pytest.raises(InvalidArgument, match=r"'a'.*'t'.*bigint.*int"):
        source(store).reader(StructType([StructField("a", IntegerType())]))
    with pytest.raises(InvalidArgument, match="'z'"):
        source(store).reader(StructType([StructField("z", IntegerType())]))
    with pytest.raises(InvalidArgument, match="b, _offset, b"):
        source(store).reader(StructType([*wanted.fields, wanted.fields[0]]))


def test_schema_and_column_options_must_agree(store: jjq.Store) -> None:
    from pyspark.sql.types import LongType, StringType, StructField, StructType

    store.create_topic("t", schema=pa.schema([("a", pa.int64()), ("b", pa.string())])).push({"a": 1, "b": "x"})
    wanted = StructType([StructField("b", StringType()), StructField("_offset", LongType())])
    for options in ({"columns": "_offset,b"}, {"columns": "b", "metadata": "_offset"}, {"metadata": "_offset"}):
        reader = source(store, **options).reader(wanted)
        assert rows(reader, reader.partitions()) == [{"b": "x", "_offset": 0}]
    for options, asked in (
        ({"columns": "a"}, "a;"),
        ({"columns": "b"}, "b;"),
        ({"metadata": "_key"}, "b, _offset, _key;"),
        ({"includeHeaders": "true"}, "b, _offset, _headers;"),
    ):
        for read in (source(store, **options).reader, source(store, **options).streamReader):
            with pytest.raises(InvalidArgument, match=rf"b, _offset.*select {asked}"):
                read(wanted)


def test_non_nullable_schema_is_refused_because_spark_would_trust_it(store: jjq.Store) -> None:
    from pyspark.sql.types import ArrayType, BinaryType, LongType, StructField, StructType

    store.create_topic("t", schema=pa.schema([("a", pa.int64()), ("l", pa.list_(pa.int64()))])).push(
        {"a": None, "l": [None]}
    )
    store.create_topic("plain").push(b"v")
    inside = ArrayType(LongType(), containsNull=False)
    for topic, field, says in (
        ("t", StructField("a", LongType(), nullable=False), "'a'"),
        ("t", StructField("l", inside), "'l'"),
        ("plain", StructField("key", BinaryType(), nullable=False), "'key'"),
    ):
        for read in (source(store, topic=topic).reader, source(store, topic=topic).streamReader):
            with pytest.raises(InvalidArgument, match=rf"{says}.*NOT NULL"):
                read(StructType([field]))
    with pytest.raises(InvalidArgument, match="'a'"):
        source(store, subscribePattern="later.*").streamReader(
            StructType([StructField("a", LongType(), nullable=False)])
        )


# --- tasks and batches


@pytest.mark.slow
def test_large_range_is_split_into_tasks_without_gaps(store: jjq.Store) -> None:
    topic = store.create_topic("t", segment_bytes=200_000)
    for i in range(20):
        topic.push_many([b"%06d" % n * 20 for n in range(i * 500, i * 500 + 500)])
    whole = batch(store)
    assert len(whole.partitions()) == 1
    for options, count in (({"minPartitions": 7}, 7), ({"maxRecordsPerPartition": 900}, 12)):
        reader = batch(store, **options)
        partitions = reader.partitions()
        assert len(partitions) == count
        assert values(reader, partitions) == [b"%06d" % n * 20 for n in range(10_000)]


def test_small_partitions_and_topics_share_a_task(store: jjq.Store) -> None:
    for name in ("t", "u"):
        topic = store.create_topic(name, partitions=20, timestamps="producer" if name == "u" else "broker")
        for p in range(20):
            topic.push(b"%d" % p, partition=p)
    reader = batch(store, subscribe="t,u")
    [one] = reader.partitions()
    found = [(r["topic"], r["partition"], r["offset"], r["timestampType"]) for r in rows(reader, [one])]
    assert found == [(name, p, 0, kind) for name, kind in (("t", 1), ("u", 0)) for p in range(20)]


def test_batch_size_is_independent_of_producer_batches(store: jjq.Store) -> None:
    topic = store.create_topic("t", sync="none")
    for i in range(3000):
        topic.push(b"%04d" % i + b"." * 100)
    reader = batch(store)
    sizes = [piece.num_rows for part in reader.partitions() for piece in reader.read(part)]
    assert sum(sizes) == 3000
    assert len(sizes) <= 2
    topic.push_many([b"x" * 1000] * 20_000)
    reader = batch(store, startingOffsets='{"t":{"0":3000}}')
    sizes = [piece.nbytes for part in reader.partitions() for piece in reader.read(part)]
    assert 2 << 20 < max(sizes) < 8 << 20


def test_timestamps_are_truncated_to_spark_precision_and_equivalent_types_match(store: jjq.Store) -> None:
    schema = pa.schema(
        [("at", pa.timestamp("ns", "UTC")), ("s", pa.timestamp("s", "UTC")), ("text", pa.large_string())]
    )
    topic = store.create_topic("t", schema=schema)
    topic.push_table(pa.table({"at": [1_000, 2_000, None], "s": [1, None, 3], "text": ["a", None, "c"]}, schema=schema))
    reader = batch(store)
    (piece,) = [piece for part in reader.partitions() for piece in reader.read(part)]
    assert piece.schema.types == [pa.timestamp("us", "UTC"), pa.timestamp("us", "UTC"), pa.string()]
    assert piece.column(0).cast(pa.int64()).to_pylist() == [1, 2, None]
    assert piece.column(1).cast(pa.int64()).to_pylist() == [1_000_000, None, 3_000_000]
    assert piece.column(2).to_pylist() == ["a", None, "c"]


# --- streams


def test_stream_starts_at_latest_and_the_start_stays_fixed(store: jjq.Store) -> None:
    topic = store.create_topic("t")
    topic.push(b"before")
    reader = stream(store)
    first = reader.initialOffset()
    topic.push(b"after")
    assert reader.initialOffset() == first
    end = reader.latestOffset(json_round_trip(first), ALL)
    assert values(reader, reader.partitions(first, end)) == [b"after"]


def test_offset_text_is_unchanged_without_new_records(store: jjq.Store) -> None:
    topic = store.create_topic("t", partitions=12)
    topic.push_many(number(24))
    reader = stream(store, startingOffsets="earliest")
    start = json_round_trip(reader.initialOffset())
    end = json_round_trip(reader.latestOffset(start, ALL))
    assert json.dumps(reader.latestOffset(end, ALL)) == json.dumps(end)
    again = stream(store, startingOffsets="earliest")
    assert json.dumps(again.latestOffset(end, ALL)) == json.dumps(end)
    assert reader.partitions(end, end) == []


def test_micro_batches_of_a_limited_stream_hold_every_record_once_and_in_order(store: jjq.Store) -> None:
    topic = store.create_topic("t", partitions=3)
    for p, count in enumerate((50, 7, 1)):
        topic.push_many(number(count), partition=p)
    reader = stream(store, startingOffsets="earliest", maxOffsetsPerTrigger=10)
    assert reader.getDefaultReadLimit() == ReadMaxRows(10)
    start = json_round_trip(reader.initialOffset())
    seen: dict[int, list[bytes]] = {0: [], 1: [], 2: []}
    sizes = []
    while (end := json_round_trip(reader.latestOffset(start, ReadMaxRows(10)))) != start:
        found = rows(reader, reader.partitions(start, end))
        sizes.append(len(found))
        for row in found:
            seen[row["partition"]].append(row["value"])
        start = end
    assert sizes == [10, 10, 10, 10, 10, 8]
    assert seen == {0: number(50), 1: number(7), 2: number(1)}


def test_a_limit_is_not_applied_where_spark_asks_for_everything(store: jjq.Store) -> None:
    store.create_topic("t").push_many(number(50))
    reader = stream(store, startingOffsets="earliest", maxOffsetsPerTrigger=10)
    start = reader.initialOffset()
    assert len(values(reader, reader.partitions(start, reader.latestOffset(start, ALL)))) == 50


def test_the_largest_limit_does_not_overflow(store: jjq.Store) -> None:
    store.create_topic("t").push_many(number(5))
    reader = stream(store, startingOffsets="earliest", maxOffsetsPerTrigger=2**63 - 1)
    start = reader.initialOffset()
    assert len(values(reader, reader.partitions(start, reader.latestOffset(start, ReadMaxRows(2**63 - 1))))) == 5


def test_available_now_stops_at_the_end_offset_from_its_start(store: jjq.Store) -> None:
    topic = store.create_topic("t")
    topic.push_many(number(5))
    reader = stream(store, startingOffsets="earliest", maxOffsetsPerTrigger=3)
    reader.prepareForTriggerAvailableNow()
    topic.push_many(number(5, 100))
    start, found = reader.initialOffset(), []
    while (end := reader.latestOffset(start, ReadMaxRows(3))) != start:
        found += values(reader, reader.partitions(start, end))
        start = end
    assert found == number(5)


def test_end_option_limits_available_now_and_is_refused_for_other_triggers(store: jjq.Store) -> None:
    store.create_topic("t").push_many(number(9))
    reader = stream(store, startingOffsets="earliest", endingOffsets='{"t":{"0":4}}')
    start = reader.initialOffset()
    with pytest.raises(InvalidArgument, match=r"\.trigger\(availableNow=True\)"):
        reader.latestOffset(start, ALL)
    reader.prepareForTriggerAvailableNow()
    assert values(reader, reader.partitions(start, reader.latestOffset(start, ALL))) == number(4)


def test_a_replayed_micro_batch_gives_the_same_rows_after_compaction(store: jjq.Store) -> None:
    topic = store.create_topic("t", segment_rows=10)
    for i in range(10):
        topic.push_many(number(10, i * 10))
    reader = stream(store, startingOffsets="earliest", maxOffsetsPerTrigger=35)
    start = reader.initialOffset()
    end = reader.latestOffset(start, ReadMaxRows(35))
    planned = reader.partitions(start, end)
    first = rows(reader, planned)
    store.maintain()
    assert rows(reader, planned) == first
    assert rows(stream(store), stream(store).partitions(start, end)) == first


def test_offsets_of_a_batch_name_the_partitions_that_were_added(store: jjq.Store) -> None:
    store.create_topic("t").push_many(number(3))
    store.alter_topic("t", partitions=2).push(b"new", partition=1)
    reader = batch(store, startingOffsets='{"t":{"0":2,"1":0}}')
    assert sorted(values(reader, reader.partitions())) == [b"2", b"new"]
    with pytest.raises(InvalidArgument, match="missing: 1"):
        batch(store, startingOffsets='{"t":{"0":2}}').partitions()


def test_a_topic_that_joins_at_a_restart_is_read_from_its_earliest(store: jjq.Store) -> None:
    store.create_topic("t").push_many(number(3))
    reader = stream(store, startingOffsets="earliest")
    end = json_round_trip(reader.latestOffset(reader.initialOffset(), ALL))
    store.create_topic("u").push_many(number(2))
    both = stream(store, subscribe="t,u", startingOffsets="latest")
    further = both.latestOffset(end, ALL)
    assert [row["topic"] for row in rows(both, both.partitions(end, further))] == ["u", "u"]


def test_topic_removed_at_a_restart_keeps_its_position(store: jjq.Store) -> None:
    for name in ("t", "u"):
        store.create_topic(name).push_many(number(2))
    both = stream(store, subscribe="t,u", startingOffsets="earliest")
    end = json_round_trip(both.latestOffset(both.initialOffset(), ALL))
    store.topic("u").push(b"later")
    one = stream(store, subscribe="t", startingOffsets="earliest")
    assert one.latestOffset(end, ALL) == end
    back = stream(store, subscribe="t,u", startingOffsets="earliest")
    assert values(back, back.partitions(end, back.latestOffset(end, ALL))) == [b"later"]


def test_reporting_the_latest_offset_ignores_limits(store: jjq.Store) -> None:
    store.create_topic("t").push_many(number(50))
    reader = stream(store, startingOffsets="earliest", maxOffsetsPerTrigger=10)
    assert reader.reportLatestOffset() is None
    reader.latestOffset(reader.initialOffset(), ReadMaxRows(10))
    reported = reader.reportLatestOffset()
    assert reported is not None
    assert reported["topics"]["t"]["0"] == [50, 0]  # type: ignore[index]


# --- access to the store


@pytest.mark.embedded
def test_task_reports_an_inaccessible_store(store: jjq.Store, tmp_path: Path) -> None:
    store.create_topic("t").push(b"x")
    reader = batch(store)
    parts = reader.partitions()
    close_stores()
    store.path.rename(tmp_path / "elsewhere")
    with pytest.raises(StoreNotFound, match=r'driver.*"broker"'):
        rows(reader, parts)
    assert not store.path.exists()


@pytest.mark.parametrize("name", ["../x", "x/../y", "a" * 300, "a\x00b", "полёты", " ", ".."])
def test_invalid_topic_name_is_refused_before_any_path_is_touched(store: jjq.Store, name: str) -> None:
    with pytest.raises(InvalidArgument):
        source(store, subscribe=name).schema()


READS = """\
import sys
from types import SimpleNamespace
from tests.support.readers import advance, batch, stream, values

store = SimpleNamespace(location=sys.argv[1])
reader = batch(store)
print(values(reader, reader.partitions()))
reader = stream(store, startingOffsets="earliest")
print([row["value"] for row in advance(reader, reader.initialOffset())[1]])
"""


@pytest.mark.embedded
@pytest.mark.slow
def test_store_in_a_read_only_directory_is_readable(store: jjq.Store) -> None:
    """Simulates another user's tasks or a read-only mount: the store is closed and no file can be created in it."""
    topic = store.create_topic("t")
    topic.push_table(pa.table({"value": [b"sealed"]}), writer_id="w", batch_id=0)
    topic.push(b"active")
    store.close()
    files = sorted(store.path.rglob("*"))
    modes = {path: path.stat().st_mode for path in (store.path, *files)}
    through = ("setpriv", "--bounding-set", "-dac_override") if os.geteuid() == 0 else ()  # root may write everywhere
    for path, mode in modes.items():
        path.chmod(mode & ~0o222)
    try:
        command = [*through, sys.executable, "-c", READS, store.path]
        said = subprocess.run(command, check=True, cwd=ROOT, stdout=subprocess.PIPE, text=True).stdout
    finally:
        for path, mode in modes.items():
            path.chmod(mode)
    assert said.splitlines() == ["[b'sealed', b'active']"] * 2
    assert sorted(store.path.rglob("*")) == files


@pytest.mark.embedded
def test_cached_store_stays_open_when_its_format_is_raised(tmp_path: Path) -> None:
    path = tmp_path / "earlier"
    jjq.open(path, maintenance=False).close()
    identity = json.loads((path / "jjq.json").read_text())
    (path / "jjq.json").write_text(json.dumps(identity | {"format": 1}))
    cached_store = open_store(str(path))
    cached_store.create_topic("t")
    assert json.loads((path / "jjq.json").read_text())["format"] == identity["format"]
    assert open_store(str(path)) is cached_store


@pytest.mark.embedded
def test_recreated_directory_is_a_different_store(store: jjq.Store, tmp_path: Path) -> None:
    """Python workers outlive queries, so their cached store must be the current one."""
    store.create_topic("t").push(b"old")
    reader = batch(store)
    assert values(reader, reader.partitions()) == [b"old"]
    replaced = open_store(str(store.path))
    store.path.rename(tmp_path / "moved")
    store.close()
    with jjq.open(tmp_path / "store") as fresh:
        fresh.create_topic("t").push(b"new")
        reader = batch(fresh)
        assert values(reader, reader.partitions()) == [b"new"]
        with pytest.raises(jjq.StoreClosed):
            replaced.topics()
        assert (fresh.path / "catalog.db-wal").exists()  # SQLite deletes this file by name on the last close
