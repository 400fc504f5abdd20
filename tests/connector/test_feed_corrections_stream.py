"""The stream of a change feed crosses the corrections and replacements of a topic without a key."""

import json
import random
from collections import Counter

import pyarrow as pa
import pytest

import jjq
from jjq.scans.feed_route import FeedRoutes
from pyspark_jjq import DefaultSource
from pyspark_jjq.read.feed_ranges import time_of
from pyspark_jjq.read.legacy_stream import LegacyStreamReader
from tests.readers.model import moment
from tests.support import readers
from tests.support.checkpointed_queries import Query
from tests.support.connector_broker import broker  # noqa: F401
from tests.support.readers import advance, json_round_trip, rows

SCHEMA = {"day": int, "n": int}
FIRST_LOAD = ["+1", "+2", "+3", "+4"]


def push(store, *numbers, name="t"):
    """Pushes a row for each number. Its day is the number's tens, and its partition the number's parity."""
    for n in numbers:
        store.topic(name).push({"day": n // 10, "n": n}, partition=n % 2)


def create(store, name="t", **settings):
    store.create_topic(name, schema=SCHEMA, partitions=2, sync="none", **{"history": "1d"} | settings)
    push(store, 1, 2, 3, 4, name=name)


def reload_day(store, day, *numbers, name="t"):
    store.overwrite_topic(name, [{"day": day, "n": n} for n in numbers], f"day = {day}")


def feed(store, create_reader=readers.stream, **options):
    return create_reader(store, readChangeFeed=True, **options)


def legacy_feed(store, **options):
    data_source = readers.source(store, readChangeFeed=True, **options)
    return LegacyStreamReader(*data_source.stream_arguments(data_source.schema()))


def changes(feed_rows):
    """Returns "+n" for each insert and "-n" for each delete. Only neighbours of the same kind are sorted."""
    runs = []
    for row in feed_rows:
        sign = {"insert": "+", "delete": "-"}[row["_change_type"]]
        if not runs or runs[-1][0] != sign:
            runs.append((sign, []))
        runs[-1][1].append(row["n"])
    return [f"{sign}{n}" for sign, numbers in runs for n in sorted(numbers)]


def drain(reader, start=None):
    """Returns the last end, and the changes of each micro-batch."""
    end, batches = readers.drain(reader, start or reader.initialOffset())
    return end, [changes(batch) for batch in batches]


def rows_by_task(reader, start, end):
    return [rows(reader, [task]) for task in reader.partitions(start, end)]


def latest_version(store):
    return store.topic("t").versions()[0].version


@pytest.fixture
def checkpoint(store):
    """The offsets of a feed that has read the first rows of `t`."""
    create(store)
    return drain(feed(store))[0]


@pytest.mark.slow
@pytest.mark.parametrize("create_reader", [readers.stream, readers.adapter_stream], ids=["python", "adapter"])
@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
def test_appends_keep_the_limit_and_each_correction_is_one_micro_batch(store, create_reader, restarts):
    create(store)
    reader = feed(store, create_reader, maxOffsetsPerTrigger=2)
    position, _ = drain(reader)
    push(store, 10, 11, 12, 13)
    reload_day(store, 0, 5, 6, 7)
    store.delete_rows("t", "n = 11")
    push(store, 20)
    batches = []
    for _ in range(6):
        if restarts:
            reader = feed(store, create_reader, maxOffsetsPerTrigger=2)
        position, batch = advance(reader, position)
        batches.append(changes(batch))
    reloaded_day = ["-1", "-2", "-3", "-4", "+5", "+6", "+7"]
    assert batches == [["+10", "+11"], ["+12", "+13"], reloaded_day, ["-11"], ["+20"], []]


@pytest.mark.slow
@pytest.mark.embedded
def test_feed_crosses_through_a_broker(store, checkpoint, broker):  # noqa: F811
    push(store, 10)
    reload_day(store, 1, 11)
    store.overwrite_topic("t", [{"day": 0, "n": 9}])
    data_source = DefaultSource(broker | {"topic": "t", "readChangeFeed": "true", "metadata": "_commit_version"})
    reader = data_source.streamReader(data_source.schema())
    assert drain(reader, checkpoint)[1] == [["+10"], ["-10", "+11"], ["-1", "-2", "-3", "-4", "-11", "+9"]]


def test_minimum_does_not_delay_a_correction(store):
    create(store)
    reader = feed(store, minOffsetsPerTrigger=100)
    position, _ = drain(reader)
    push(store, 10)
    store.delete_rows("t", "n = 1")
    assert drain(reader, position)[1] == [["+10"], ["-1"]]


@pytest.mark.slow
def test_replacement_revert_and_restore_delete_all_rows_and_insert_the_new_ones(store, checkpoint):
    first_version = latest_version(store)
    store.overwrite_topic("t", [{"day": 0, "n": 9}])
    store.revert_topic("t")
    draft = store.draft_topic("t", schema=SCHEMA, partitions=1, history="1d")
    draft.push({"day": 0, "n": 8})
    store.swap_topic(draft)
    store.restore_topic("t", version=first_version)
    deletes = ["-1", "-2", "-3", "-4"]
    expected = [[*deletes, "+9"], ["-9", *FIRST_LOAD], [*deletes, "+8"], ["-8", *FIRST_LOAD]]
    assert drain(feed(store), checkpoint)[1] == expected


def test_first_load_by_an_overwrite_needs_no_replaced_topic(store):
    store.create_topic("t", schema=SCHEMA)
    reader = feed(store)
    start = reader.initialOffset()
    store.overwrite_topic("t", [{"day": 0, "n": 1}])
    store.erase_replaced("t")
    assert drain(reader, start)[1] == [["+1"]]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
def test_sum_of_the_changes_is_the_table_after_random_statements_and_restarts(store, seed):
    choices = random.Random(seed)
    create(store)
    options = {"maxOffsetsPerTrigger": 3, "metadata": "_commit_version"}
    reader = feed(store, **options)
    position = reader.initialOffset()
    feed_rows = []
    for n in range(10, 50):
        choices.choice(
            [
                lambda n=n: push(store, n, n + 1),
                lambda n=n: reload_day(store, choices.randrange(5), n),
                lambda: store.delete_rows("t", f"n = {choices.randrange(50)} OR day = {choices.randrange(9)}"),
                lambda n=n: store.overwrite_topic("t", [{"day": 1, "n": n}]),
            ]
        )()
        if choices.random() < 0.6:
            end, batch = advance(reader, position)
            if choices.random() < 0.4:
                reader = feed(store, **options)
                assert rows(reader, reader.partitions(position, end)) == batch
            feed_rows += batch
            position = end
    feed_rows += [row for batch in readers.drain(reader, position)[1] for row in batch]
    counts = Counter()
    for row in feed_rows:
        counts[row["day"], row["n"]] += 1 if row["_change_type"] == "insert" else -1
        assert counts[row["day"], row["n"]] >= 0
    assert +counts == Counter((row["day"], row["n"]) for row in store.topic("t").read().read_all().to_pylist())


@pytest.mark.slow
def test_repeated_correction_has_the_same_tasks_after_later_corrections_and_maintenance(store, checkpoint):
    reload_day(store, 0, 5, 6, 7)
    reader = feed(store, maxRecordsPerPartition=1)
    end, _ = advance(reader, checkpoint)
    tasks = rows_by_task(reader, checkpoint, end)
    store.delete_rows("t", "n = 6")
    store.maintain()
    assert rows_by_task(feed(store, maxRecordsPerPartition=1), checkpoint, end) == tasks
    assert [row["_change_type"] for [row] in tasks] == ["delete"] * 4 + ["insert"] * 3


@pytest.mark.slow
@pytest.mark.parametrize("starts_at_correction", [False, True], ids=["earliest", "version"])
def test_correction_before_the_first_micro_batch_is_read_once_even_in_a_repeat(store, starts_at_correction):
    create(store)
    options = {"startingVersion": latest_version(store) + 1} if starts_at_correction else {}
    reader = feed(store, **options)
    start = reader.initialOffset()
    store.delete_rows("t", "n = 1")
    end, first_rows = advance(reader, start)
    restarted = feed(store, **options)
    assert rows(restarted, restarted.partitions(restarted.initialOffset(), end)) == first_rows
    expected = [["-1"]] if starts_at_correction else [FIRST_LOAD, ["-1"]]
    assert [changes(first_rows), *drain(restarted, end)[1]] == expected


@pytest.mark.slow
def test_available_now_ends_in_the_topic_that_was_current_at_its_start(store, checkpoint):
    store.delete_rows("t", "n = 1")
    push(store, 10)
    reader = feed(store)
    reader.prepareForTriggerAvailableNow()
    push(store, 11)
    store.delete_rows("t", "n = 2")
    end, batches = drain(reader, checkpoint)
    assert batches == [["-1"], ["+10"]]
    assert drain(feed(store), end)[1] == [["+11"], ["-2"]]


def test_available_now_reads_the_table_if_a_correction_comes_between_its_end_and_its_start(store):
    create(store)
    reader = feed(store)
    reader.prepareForTriggerAvailableNow()
    store.delete_rows("t", "n = 1")
    assert drain(reader)[1] == [["+2", "+3", "+4"]]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Version", "Timestamp"])
def test_start_and_end_may_lie_in_replaced_topics(store, kind):
    create(store)
    start = {"Version": latest_version(store) + 1, "Timestamp": moment().isoformat()}
    push(store, 10)
    store.delete_rows("t", "n = 1")
    push(store, 11)
    end = {"Version": latest_version(store), "Timestamp": moment().isoformat()}
    push(store, 12)
    store.delete_rows("t", "n = 2")
    reader = feed(store, metadata="_commit_version", **{f"starting{kind}": start[kind], f"ending{kind}": end[kind]})
    reader.prepareForTriggerAvailableNow()
    _, batches = readers.drain(reader, reader.initialOffset())
    assert list(map(changes, batches)) == [["+10"], ["-1"], ["+11"]]
    versions = [row["_commit_version"] for [row] in batches]
    assert versions == [start["Version"] + step for step in range(3)]

    from_earliest = feed(store, **{f"ending{kind}": end[kind]})
    from_earliest.prepareForTriggerAvailableNow()
    with pytest.raises(jjq.InvalidArgument):
        drain(from_earliest)


def test_progress_report_crosses_a_correction_as_a_checkpoint_does(store, checkpoint):
    store.delete_rows("t", "n = 1")
    assert drain(feed(store, startingOffsets=json.dumps(checkpoint)))[1] == [["-1"]]


def test_other_topics_wait_for_the_micro_batch_of_a_correction(store):
    create(store)
    create(store, "u")
    reader = feed(store, subscribe="t,u", startingOffsets="latest")
    start = reader.initialOffset()
    store.delete_rows("t", "n = 1")
    push(store, 10, name="u")
    store.delete_rows("u", "n = 2")
    end, first_rows = advance(reader, start)
    restarted = feed(store, subscribe="t,u", startingOffsets="latest")
    assert rows(restarted, restarted.partitions(restarted.initialOffset(), end)) == first_rows
    assert [changes(first_rows), *drain(restarted, end)[1]] == [["-1"], ["+10"], ["-2"]]


@pytest.mark.slow
@pytest.mark.parametrize("is_legacy", [False, True], ids=["4.2", "4.0"])
def test_feed_follows_a_table_that_was_corrected_and_renamed(store, checkpoint, is_legacy):
    push(store, 10)
    store.delete_rows("t", "n = 1")
    store.rename_topic("t", "u")
    if is_legacy:
        reader = legacy_feed(store, subscribe="u")
        assert changes(rows(reader, reader.partitions(checkpoint, reader.latestOffset()))) == ["+10", "-1"]
    else:
        assert drain(feed(store, subscribe="u"), checkpoint)[1] == [["+10"], ["-1"]]


def test_assigned_partition_gets_only_its_own_changes(store):
    create(store)
    reader = feed(store, assign='{"t": [1]}')
    position, _ = drain(reader)
    push(store, 10, 11)
    store.delete_rows("t", "n < 3")
    push(store, 12, 13)
    assert drain(reader, position)[1] == [["+11"], ["-1"], ["+13"]]


def test_backlog_in_order_of_event_time_is_finished_before_a_correction(store):
    topic = store.create_topic("t", schema={"n": int, "at": pa.timestamp("us", "UTC")})
    topic.push_table(pa.table({"n": [2, 1], "at": [2, 1]}, schema=topic.schema))
    reader = feed(store, eventTimeOrder="at", maxOffsetsPerTrigger=1)
    position, first_rows = advance(reader, reader.initialOffset())
    store.delete_rows("t", "n = 2")
    restarted = feed(store, eventTimeOrder="at", maxOffsetsPerTrigger=1)
    assert [changes(first_rows), *drain(restarted, position)[1]] == [["+1"], ["+2"], ["-2"]]


@pytest.mark.slow
@pytest.mark.parametrize("is_new", [False, True], ids=["restarted", "new"])
def test_first_micro_batch_of_spark_4_0_has_all_corrections_in_order(store, checkpoint, is_new):
    options = {"startingVersion": latest_version(store) + 1} if is_new else {}
    push(store, 10)
    reload_day(store, 1, 11)
    store.delete_rows("t", "n = 11")
    push(store, 20)
    reader = legacy_feed(store, **options)
    end = json_round_trip(reader.latestOffset())
    tasks = rows_by_task(reader, reader.initialOffset() if is_new else checkpoint, end)
    assert changes(row for task in tasks for row in task) == ["+10", "-10", "+11", "-11", "+20"]

    store.delete_rows("t", "n = 1")
    restarted = legacy_feed(store, **options)
    assert rows_by_task(restarted, restarted.initialOffset() if is_new else checkpoint, end) == tasks
    assert changes(rows(restarted, restarted.partitions(end, restarted.latestOffset()))) == ["-1"]


@pytest.mark.slow
def test_first_trigger_of_spark_4_0_reaches_the_end_also_if_the_start_is_known(store):
    """availableNow runs only that trigger."""
    create(store)
    first_end = json_round_trip(legacy_feed(store).latestOffset())
    push(store, 10)
    store.delete_rows("t", "n = 1")
    reader = legacy_feed(store)
    reader.partitions(reader.initialOffset(), first_end)
    end = json_round_trip(reader.latestOffset())
    assert changes(rows(reader, reader.partitions(first_end, end))) == ["+10", "-1"]

    store.delete_rows("t", "n = 2")
    store.delete_rows("t", "n = 3")
    assert changes(rows(reader, reader.partitions(end, reader.latestOffset()))) == ["-2"]


@pytest.mark.slow
def test_ending_time_of_a_correction_must_say_whether_it_is_included(store, checkpoint):
    store.delete_rows("t", "n = 1")
    correction_time = time_of(store.topic("t").versions()[0].timestamp).isoformat()
    store.delete_rows("t", "n = 2")

    def read(**options):
        reader = feed(store, endingTimestamp=correction_time, **options)
        reader.prepareForTriggerAvailableNow()
        return drain(reader, checkpoint)[1]

    with pytest.raises(jjq.InvalidArgument):
        read()
    assert read(endingBoundInclusive=False) == []
    assert read(endingBoundInclusive=True) == [["-1"]]


def replace_columns(store, row):
    draft = store.draft_topic("t", schema=pa.Table.from_pylist([row]).schema)
    draft.push(row)
    store.swap_topic(draft)


def test_copy_stops_at_a_new_column_and_gets_it_after_a_restart(store, checkpoint):
    reader = feed(store)
    replace_columns(store, {"day": 0, "n": 9, "note": "new"})
    end = json_round_trip(reader.latestOffset(checkpoint, readers.ALL))
    with pytest.raises(jjq.SchemaMismatch):
        reader.partitions(checkpoint, end)
    restarted = feed(store)
    assert [row["note"] for row in rows(restarted, restarted.partitions(checkpoint, end))] == [None] * 4 + ["new"]


@pytest.mark.slow
@pytest.mark.parametrize("row", [{"n": 9}, {"day": 0, "m": 9}, {"day": "0", "n": 9}], ids=["drop", "rename", "retype"])
def test_lost_column_stops_the_feed_before_any_row_is_read_without_it(store, checkpoint, row):
    running = feed(store)
    push(store, 10)
    planned_end, _ = advance(running, checkpoint)
    replace_columns(store, row)
    for reader in (running, feed(store)):
        with pytest.raises(jjq.SchemaMismatch):
            advance(reader, checkpoint)
    with pytest.raises(jjq.SchemaMismatch):
        feed(store).partitions(checkpoint, planned_end)


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [False, True], ids=["restarted", "running"])
def test_erased_topic_is_a_loss_that_names_history(store, checkpoint, caplog, is_running):
    push(store, 10)
    store.delete_rows("t", "n = 1")
    reader = feed(store)
    if is_running:
        checkpoint, _ = advance(reader, checkpoint)
    store.erase_replaced("t")
    with pytest.raises(jjq.DataLoss, match="history"):
        advance(reader, checkpoint)
    push(store, 11)
    assert drain(feed(store, failOnDataLoss=False), checkpoint)[1] == [["+2", "+3", "+4", "+10", "+11"]]
    assert len(caplog.records) == 1


def test_planned_correction_whose_topic_is_erased_is_a_loss(store, checkpoint):
    store.delete_rows("t", "n = 1")
    end, _ = advance(feed(store), checkpoint)
    store.erase_replaced("t")
    push(store, 10)
    with pytest.raises(jjq.DataLoss, match="history"):
        feed(store).partitions(checkpoint, end)
    lenient = feed(store, failOnDataLoss=False)
    assert lenient.partitions(checkpoint, end) == []
    assert drain(lenient, end)[1] == [["+10"]]


def test_emptying_before_a_replacement_stops_the_feed(store, checkpoint):
    store.topic("t").empty()
    store.overwrite_topic("t", [{"day": 0, "n": 9}])
    with pytest.raises(jjq.DataLoss):
        advance(feed(store), checkpoint)
    legacy = legacy_feed(store)
    with pytest.raises(jjq.DataLoss):
        legacy.partitions(checkpoint, legacy.latestOffset())


def test_plain_stream_is_advised_to_read_the_feed_which_continues_its_checkpoint(store):
    create(store)
    plain = readers.stream(store)
    position, _ = advance(plain, plain.initialOffset())
    store.delete_rows("t", "n = 1")
    with pytest.raises(jjq.DataLoss, match=r"readChangeFeed.*update_preimage.*docs/guides/change-feed\.md"):
        advance(plain, position)
    assert drain(feed(store), position)[1] == [["-1"]]


@pytest.mark.slow
def test_subscriber_does_not_block_a_correction_and_moves_with_the_feed(store):
    create(store)
    reader = feed(store, subscriber="job")
    position, _ = drain(reader)
    store.overwrite_topic("t", [{"day": 0, "n": 9}])
    push(store, 10)
    store.delete_rows("t", "n = 9")
    push(store, 11)
    assert store.subscriber("job").positions() != {
        bounds.partition: bounds.end for bounds in store.topic("t").offsets()
    }
    drain(reader, position)
    assert store.subscriber("job").positions() == {
        bounds.partition: bounds.end for bounds in store.topic("t").offsets()
    }


def test_reported_lag_counts_the_rows_of_later_corrections(store, checkpoint):
    push(store, 10)
    reload_day(store, 0, 5)
    store.delete_rows("t", "n = 5")
    push(store, 11, 12)
    reader = feed(store)
    lags = []
    for _ in range(4):
        checkpoint, _ = advance(reader, checkpoint)
        read = checkpoint["topics"]["t"]
        latest = reader.reportLatestOffset()["topics"]["t"]
        assert latest["id"] == read["id"]
        lags.append(sum(latest[p][0] - read[p][0] for p in "01"))
    assert lags == [8, 3, 2, 0]


@pytest.mark.slow
def test_route_is_planned_once_however_many_corrections_are_unread(store, checkpoint, monkeypatch):
    for n in (1, 2, 3, 4):
        store.delete_rows("t", f"n = {n}")
    plans = []
    plan = FeedRoutes.plan
    monkeypatch.setattr(FeedRoutes, "plan", lambda *args, **kwargs: plans.append(1) or plan(*args, **kwargs))
    assert drain(feed(store), checkpoint)[1] == [["-1"], ["-2"], ["-3"], ["-4"]]
    assert len(plans) == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_legacy", [False, True], ids=["adapter", "4.0"])
@pytest.mark.parametrize("steps", [1, 3], ids=["planned", "committed"])
@pytest.mark.parametrize("keeps_checkpoint", [False, True], ids=["resumed", "restarted"])
def test_job_that_dies_in_a_correction_writes_each_change_once(store, tmp_path, is_legacy, steps, keeps_checkpoint):
    def start(checkpoint):
        source = {"topic": "t", "readChangeFeed": True, "resumeWriter": "job", "subscriber": "job"}
        return Query(store, tmp_path / checkpoint, [source], is_legacy=is_legacy, writerId="job")

    create(store)
    query = start("first").finish()
    reload_day(store, 0, 5)
    query.run_steps(steps)
    store.delete_rows("t", "n = 5")
    start("first" if keeps_checkpoint else "second").finish()
    written_rows = store.topic("out").read().read_all().to_pylist()
    assert changes(written_rows) == [*FIRST_LOAD, "-1", "-2", "-3", "-4", "+5", "-5"]
