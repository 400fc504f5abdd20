"""eventTimeOrder reads every row of a backlog once, in ascending ranges of time of about the limit's size."""

import itertools
import random

import pyarrow as pa
import pytest

import jjq
from jjq.storage.reader import LogReader
from pyspark_jjq import DefaultSource
from pyspark_jjq.read.event_time.blocks import TopicTimes
from pyspark_jjq.read.offsets import StreamOffsets
from tests.support.connector_broker import broker  # noqa: F401 - a fixture
from tests.support.readers import ALL, adapter_stream, advance, drain, rows, stream
from tests.support.replays import COUNT, LIMIT, MINUTE, SORTED, START, TIME, ids, replay


def shuffled(times):
    return random.Random(1).sample(times, len(times))


ORDERS = {
    "sorted": SORTED,
    "reversed": SORTED[::-1],
    "shuffled": shuffled(SORTED),
    "rotated": SORTED[4000:] + SORTED[:4000],
    "skewed": shuffled([START + int(1.005**n) + n for n in range(COUNT)]),
    "extremes": [2**63 - 1, 2**62, *SORTED[4:], 1 - 2**63, -1],
    "nulls": [None if n % 15 == 0 else time for n, time in enumerate(SORTED)],
    "repeated": shuffled([START + n // 200 for n in range(COUNT)]),
}


def load(store, times, name="t", *, first=0, sealed=0.8, file_rows=250):
    """Write most rows as sealed files, which have statistics, and push the others."""
    table = pa.table({"id": range(first, first + len(times)), "at": pa.array(times, TIME)})
    topic = store.create_topic(name, schema=table.schema, partitions=2, exist_ok=True, compression=None)
    for number, at in enumerate(range(0, len(times), file_rows)):
        if at < sealed * len(times):
            with store.stage() as stage:
                stage.write(topic, table.slice(at, file_rows), partition=number % 2)
                store.commit(stage.finish())
        else:
            topic.push_table(table.slice(at, file_rows), partition=number % 2)
    return topic


def ordered(store, create=stream, **options):
    usual = {"startingOffsets": "earliest", "eventTimeOrder": "at", "maxOffsetsPerTrigger": LIMIT, "columns": "id"}
    usual["latestByKey"] = False
    return create(store, **{name: value for name, value in (usual | options).items() if value is not None})


def assert_in_order(batches, times, expected=None):
    assert ids(batches) == list(expected or range(len(times)))
    found = [own for batch in batches if (own := [t for row in batch if (t := times[row["id"]]) is not None])]
    assert all(max(earlier) < min(later) for earlier, later in itertools.pairwise(found))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.slow
def test_ranges_ascend_and_stay_within_twice_the_limit(store, order):
    load(store, ORDERS[order])
    batches = replay(ordered(store))
    assert_in_order(batches, ORDERS[order])
    assert max(map(len, batches)) <= 2 * LIMIT
    assert len(batches) <= 2 * COUNT / LIMIT


@pytest.mark.sampled(2)
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.slow
def test_restarts_with_other_limits_and_compaction_repeat_the_same_rows(store, order):
    load(store, ORDERS[order], file_rows=125)
    choose, batches = random.Random(order), []
    reader = ordered(store)
    start = reader.initialOffset()
    while (step := advance(reader, start))[0] != start:
        batches.append(step[1])
        if len(batches) == 2:
            files = len(store.topic("t").segments())
            store.maintain(grace_us=0)
            assert len(store.topic("t").segments()) < files
        reader = ordered(store, maxOffsetsPerTrigger=choose.choice([50, 700, 1500]))
        assert ids([rows(reader, reader.partitions(start, step[0]))]) == ids([step[1]])
        start = step[0]
    assert_in_order(batches, ORDERS[order])
    assert start["v"] == 1


@pytest.mark.parametrize("value", [None, START + 5, 2**63 - 1])
@pytest.mark.slow
def test_equal_times_exceed_the_limit_in_a_range_of_their_own(store, value):
    times = shuffled([value] * 300 + SORTED[:100])
    load(store, times)
    batches = replay(ordered(store, maxOffsetsPerTrigger=20))
    assert_in_order(batches, times)
    assert sorted(map(len, batches))[-2:] == [20, 300]


@pytest.mark.slow
def test_topics_are_merged_and_filtered(store):
    load(store, SORTED[:1000], "a")
    load(store, SORTED[1000:], "b", first=1000)
    assert_in_order(replay(ordered(store, subscribe="b,a", where="id >= 500")), SORTED, range(500, COUNT))


@pytest.mark.slow
def test_byte_limit_sizes_the_ranges(store):
    size = load(store, ORDERS["shuffled"]).describe()["bytes"]
    batches = replay(ordered(store, maxOffsetsPerTrigger=None, maxBytesPerTrigger=size // 10))
    assert_in_order(batches, ORDERS["shuffled"])
    assert 8 <= len(batches) <= 12


@pytest.mark.embedded
@pytest.mark.slow
@pytest.mark.parametrize("column", ["_timestamp", "AT", "local", "day", "event.time"])
def test_every_kind_of_time_through_a_broker(store, broker, column):  # noqa: F811
    days = list(range(600, 0, -1))
    at = pa.array([START + day * 1440 * MINUTE for day in days], TIME)
    kinds = {"at": at, "local": at.cast(pa.timestamp("us")), "day": at.cast(pa.date32())}
    table = pa.table({"id": range(600), **kinds, "event": pa.StructArray.from_arrays([at], ["time"])})
    topic = store.create_topic("t", schema=table.schema, timestamps="producer")
    for number in range(12):
        topic.push_table(table.slice(50 * number, 50), timestamp="at", writer_id="w", batch_id=number)
    options = {"topic": "t", "startingOffsets": "earliest", "maxOffsetsPerTrigger": "150", "eventTimeOrder": column}
    source = DefaultSource(broker | options)
    batches = replay(source.streamReader(source.schema()))
    assert_in_order(batches, days)
    assert 3 <= len(batches) <= 5


def test_record_timestamp_of_a_topic_without_a_schema(store):
    topic = store.create_topic("t", timestamps="producer")
    for n in (3, 1, 2):
        topic.push(b"%d" % n, timestamp=SORTED[n])
    batches = replay(ordered(store, eventTimeOrder="timestamp", maxOffsetsPerTrigger=1, columns="value"))
    assert batches == [[{"value": b"%d" % n}] for n in (1, 2, 3)]


@pytest.mark.slow
@pytest.mark.parametrize("limit", [LIMIT, None])
def test_option_can_be_added_and_removed(store, limit):
    load(store, ORDERS["shuffled"])
    plain = ordered(store, eventTimeOrder=None)
    before, first = advance(plain, plain.initialOffset())
    during, second = advance(ordered(store), before)
    load(store, SORTED[:10], first=COUNT)
    after, rest = drain(ordered(store, eventTimeOrder=None, maxOffsetsPerTrigger=limit), during)
    assert [each["v"] for each in (before, during, after)] == [1, 2, 1]
    assert ids([first, second, *rest]) == list(range(COUNT + 10))


@pytest.mark.slow
def test_trigger_once_reads_the_rest_of_the_backlog_and_later_rows(store):
    load(store, ORDERS["shuffled"])
    reader = ordered(store)
    start, first = advance(reader, reader.initialOffset())
    load(store, SORTED[:10], first=COUNT)
    rest = rows(reader, reader.partitions(start, reader.latestOffset(start, ALL)))
    assert ids([first, rest]) == list(range(COUNT + 10))


@pytest.mark.slow
def test_rename_and_new_partitions_during_a_replay(store):
    load(store, ORDERS["rotated"])
    reader = ordered(store)
    start, first = advance(reader, reader.initialOffset())
    end, _ = advance(reader, start)
    store.rename_topic("t", "u")
    store.alter_topic("u", partitions=3)
    store.topic("u").push({"id": COUNT}, partition=2)
    reader = ordered(store, subscribe="u")
    repeated = rows(reader, reader.partitions(start, end))
    assert_in_order([first, repeated, *drain(reader, end)[1]], [*ORDERS["rotated"], None])


def test_start_offsets_advance_so_that_read_records_may_expire(store):
    topic = load(store, SORTED, file_rows=3000)
    reader, batches = ordered(store), []
    start = reader.initialOffset()
    for _ in range(7):
        start, batch = advance(reader, start)
        batches.append(batch)
    read = {p: at.offset for p, at in StreamOffsets.from_json(start).topics["t"].partitions.items()}
    assert len(ids(batches)) - LIMIT / 2 <= sum(read.values()) <= len(ids(batches))
    topic.trim(read)
    assert_in_order(batches + drain(ordered(store), start)[1], SORTED)


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("fail", [False, True])
def test_records_that_expire_during_a_replay_are_reported(store, restart, fail):
    topic = load(store, ORDERS["reversed"], file_rows=1000)
    reader = ordered(store, failOnDataLoss=fail)
    start, first = advance(reader, reader.initialOffset())
    topic.trim({0: 1000})
    reader = ordered(store, failOnDataLoss=fail) if restart else reader
    if fail:
        with pytest.raises(jjq.DataLoss):
            drain(reader, start)
    else:
        assert_in_order([first, *drain(reader, start)[1]], ORDERS["reversed"], range(1000, COUNT))


@pytest.mark.parametrize(("order", "sampled"), [("sorted", 0), ("shuffled", COUNT)])
@pytest.mark.slow
def test_backlog_is_planned_once_and_sampled_only_where_needed(store, monkeypatch, order, sampled):
    load(store, ORDERS[order], sealed=1)
    surveys, blocks, bounds, read = {False: [], True: []}, [], LogReader.bounds, TopicTimes.read
    monkeypatch.setattr(LogReader, "bounds", lambda *a, **k: surveys[k["batches"]].append(a[1]) or bounds(*a, **k))
    monkeypatch.setattr(TopicTimes, "read", lambda self, own: blocks.extend(own) or read(self, own))
    assert_in_order(replay(ordered(store, maxOffsetsPerTrigger=1200)), ORDERS[order])
    assert (len(surveys[False]), sum(block.rows for block in blocks)) == (1, sampled)
    opened = [piece.segment.uuid for slices in surveys[True] for piece in slices]
    assert len(opened) == len(set(opened))


@pytest.mark.parametrize(
    ("settings", "options"),
    [
        ({"key": "id"}, {}),
        ({"key": "id", "sequence_by": "at"}, {"eventTimeOrder": "_timestamp"}),
        ({"key": "id", "sequence_by": "at"}, {"readChangeFeed": True}),
        ({"key": "id", "sequence_by": "at", "history": "1 day"}, {}),
        ({"cleanup_policy": "compact", "history": "1 day"}, {}),
        ({}, {"latestByKey": True}),
        ({}, {"maxOffsetsPerTrigger": None}),
        ({}, {"eventTimeOrder": "id"}),
        ({}, {"eventTimeOrder": "missing"}),
        ({}, {"eventTimeOrder": ""}),
    ],
)
def test_invalid_uses_are_refused(store, settings, options):
    store.create_topic("t", schema=pa.schema({"id": pa.int64(), "at": TIME}), **settings)
    with pytest.raises(jjq.InvalidArgument) as raised:
        ordered(store, **options)
    assert raised.value.details["option"] == "eventTimeOrder"


@pytest.mark.sampled(4)
@pytest.mark.parametrize("sealed", [0, 1])
@pytest.mark.parametrize("order", ["sorted", "nulls", "rotated", "shuffled"])
@pytest.mark.slow
def test_plain_limit_warns_once_of_older_unread_records(store, caplog, order, sealed):
    load(store, ORDERS[order], sealed=sealed, file_rows=COUNT)
    replay(ordered(store, eventTimeOrder=None))
    advised = [record.args[-1] for record in caplog.records if record.module == "disorder"]
    assert advised == ([] if order in ("sorted", "nulls") else ["at"])


@pytest.mark.parametrize(("limit", "has_watermark", "warnings"), [(1, True, 1), (3, True, 0), (1, False, 0)])
def test_watermark_on_a_divided_raw_backlog_warns_once(store, caplog, limit, has_watermark, warnings):
    store.create_topic("t").push_many([b"{}"] * 3)
    reader = ordered(store, adapter_stream, eventTimeOrder=None, maxOffsetsPerTrigger=limit, columns="value")
    if has_watermark:
        reader.expect_watermark()
    assert sum(map(len, replay(reader))) == 3
    assert sum(record.module == "disorder" for record in caplog.records) == warnings


@pytest.mark.parametrize(("later", "expected"), [(0, []), (10_000 * MINUTE, ["at"])])
def test_warning_samples_every_topic_of_a_large_backlog(store, caplog, monkeypatch, later, expected):
    size = load(store, [START] * 1000, "a", sealed=0).describe()["bytes"]
    load(store, [START + later] * 1000, "b", sealed=0)
    monkeypatch.setattr("pyspark_jjq.read.event_time.disorder._MAX_SAMPLE_BYTES", size * 3 // 4)
    replay(ordered(store, subscribe="a,b", eventTimeOrder=None))
    assert [record.args[-1] for record in caplog.records if record.module == "disorder"] == expected


@pytest.mark.parametrize("fewer", [{"subscribe": "a"}, {"assign": '{"a":[0,1],"b":[0]}'}])
def test_partitions_can_be_removed_only_after_their_backlog(store, fewer):
    load(store, SORTED[:1000], "a")
    load(store, SORTED[:1000], "b", first=1000)
    reader = ordered(store, subscribe="a,b")
    start, first = advance(reader, reader.initialOffset())
    with pytest.raises(jjq.InvalidArgument):
        advance(ordered(store, **fewer), start)
    end, rest = drain(ordered(store, subscribe="a,b"), start)
    store.topic("a").push({"id": 2000})
    store.topic("b").push({"id": -1}, partition=1)
    assert ids([first, *rest, *drain(ordered(store, **fewer), end)[1]]) == list(range(2001))


def test_deleted_topic_can_be_removed_during_a_replay(store):
    load(store, SORTED[:1000], "a")
    load(store, SORTED[1000:2000], "b", first=1000)
    reader = ordered(store, subscribe="a,b")
    start, first = advance(reader, reader.initialOffset())
    store.delete_topic("b")
    assert ids([first, *drain(ordered(store, subscribe="a", failOnDataLoss=False), start)[1]]) == list(range(1000))


@pytest.mark.slow
def test_dates_of_one_topic_are_ordered_among_the_timestamps_of_another(store):
    day, days = 1440 * MINUTE, [*range(20_000, 20_600), None, 2**31 - 1, -(2**31)]
    times = [n and n * day for n in days]
    dates = pa.table({"id": range(len(days)), "at": pa.array(days, pa.date32())})
    topic = store.create_topic("a", schema=dates.schema)
    for start in range(0, len(days), 50):
        with store.stage() as stage:
            stage.write(topic, dates.slice(start, 50))
            store.commit(stage.finish())
    noons = [time + day // 2 for time in times[:600]]
    load(store, noons, "b", first=len(days))
    assert_in_order(replay(ordered(store, subscribe="a,b", maxOffsetsPerTrigger=300)), times + noons)


def load_changes(store, **settings):
    """Write updates and deletes in random order of time, with many ties."""
    choose = random.Random(1)
    times = [START + choose.randrange(10) * 600 * MINUTE for _ in range(400)]
    table = pa.table({"id": range(400), "user": choose.choices(range(15), k=400), "at": pa.array(times, TIME)})
    topic = store.create_topic("t", schema=table.schema, partitions=2, **settings)
    topic.push_table(table.append_column("_deleted", [[choose.random() < 0.3 for _ in times]]))
    return topic, table.schema


@pytest.mark.parametrize("settings", [{"key": "user", "sequence_by": "at"}, {"key": ["user", "at"]}])
@pytest.mark.slow
def test_keyed_replay_ascends_and_keeps_the_winners_of_ties(store, settings):
    topic, schema = load_changes(store, **settings)
    batches = replay(ordered(store, columns=None, maxOffsetsPerTrigger=100, maxRecordsPerPartition=50))
    times = [[row["at"] for row in batch] for batch in batches]
    assert (sum(map(len, times)), len(times) > 3) == (400, True)
    assert all(max(earlier) < min(later) for earlier, later in itertools.pairwise(times))
    copy = store.create_topic("copy", schema=schema, **settings)
    copy.push_many([row for batch in batches for row in batch])
    assert copy.table().sort_by("id") == topic.table().sort_by("id")


@pytest.mark.parametrize(("sequence_by", "advised"), [("at", "eventTimeOrder"), (None, "maxOffsetsPerTrigger")])
def test_keyed_replay_by_offsets_warns_with_advice_that_is_accepted(store, caplog, sequence_by, advised):
    load_changes(store, key="user", sequence_by=sequence_by)
    replay(ordered(store, eventTimeOrder=None, maxOffsetsPerTrigger=100))
    assert [advised in record.message for record in caplog.records if record.module == "disorder"] == [True]
    assert [len(batch) for batch in replay(ordered(store, eventTimeOrder=None, maxOffsetsPerTrigger=None))] == [400]


def test_adapter_can_end_micro_batches_at_the_times_of_another_source(store):
    load(store, SORTED[10:100], first=10)
    start, batches = ordered(store).initialOffset(), []
    for time in (5, 40, 30, 41, 200, 300):
        reader = ordered(store, adapter_stream)
        end = reader.end_now(start, SORTED[time])
        batches.append(ids([rows(reader, reader.partitions(start, end))]))
        start = end
    assert batches == [[], list(range(10, 40)), [], [40], list(range(41, 100)), []]
    assert start["v"] == 1


def test_adapter_can_end_the_wait_for_a_minimum(store):
    load(store, SORTED[:3])
    reader = ordered(store, adapter_stream, minOffsetsPerTrigger=4)
    start, _ = advance(reader, reader.initialOffset())
    store.topic("t").push({"id": 3})
    assert advance(reader, start) == (start, [])
    assert ids([rows(reader, reader.partitions(start, reader.end_now(start)))]) == [3]
