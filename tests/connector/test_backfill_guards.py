"""A backfill removes no rows silently, and first loads of different days can run together."""

import random
from datetime import UTC, datetime, timedelta
from unittest import mock
from zoneinfo import ZoneInfo

import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from jjq.plans.copies import RecordScan
from jjq.plans.local_periods import find_erased_period, time_extents
from jjq.plans.partition_values import PartitionColumn, distinct_values, matching_values
from jjq.plans.plan import Swap
from pyspark_jjq.stream_partitioning import STREAM_COLUMNS_OPTION
from pyspark_jjq.write.partition_columns import PARTITIONED_BY, SESSION_MODE
from tests.support.adapter_requests import Adapter
from tests.support.writers import LATE_TASK, micro_batch, run_task, save, sink, start_save

DYNAMIC_SESSION = {SESSION_MODE: "DYNAMIC"}


def days(*numbers):
    """Return a row for each number, whose day is the number's tens."""
    schema = pa.schema({"id": pa.int64(), "day": pa.int64()})
    return pa.record_batch([list(numbers), [number // 10 for number in numbers]], schema)


def ids(store):
    topic = store.topic("t")
    table = topic.table() if topic.key else topic.read().read_all()
    return sorted(table["id"].to_pylist())


def draft_count(store):
    return sum(hidden["kind"] != "replaced" for hidden in store.stats()["hidden"])


def start_catalog_write(adapter, rows, **request):
    request = {"overwrite": True, "dynamic": False, "session": DYNAMIC_SESSION} | request
    request |= adapter.ask("begin", moment={}, **request)
    writer = adapter.writer(from_arrow_schema(rows.schema), **request)
    messages = [run_task(writer, [rows])]

    def commit():
        try:
            writer.commit(messages)
        except jjq.JjqError:
            writer.abort(messages)
            raise

    return commit


def insert_into(store, rows, **options):
    adapter = Adapter(store)
    return start_catalog_write(adapter, rows, table=adapter.table("t"), options=options)


def save_as_table(store, rows, **options):
    adapter = Adapter(store)
    definition = {"name": "t", "schema": from_arrow_schema(rows.schema).json(), "properties": {"provider": "jjq"}}
    reply = adapter.ask("prepare", replace=True, loaded=True, session=DYNAMIC_SESSION, options=options, **definition)
    return start_catalog_write(adapter, rows, table=reply["table"], options=options, **reply["write"])


def save_as_wider_table(store, rows, **options):
    return save_as_table(store, rows.append_column("copy", rows["id"]), **options)


def save_format(store, rows, **options):
    is_dynamic = options.get("partitionOverwriteMode") != "static"
    return start_save(
        sink(store, **options), rows, overwrite=True, task=LATE_TASK, is_dynamic=is_dynamic, source="elsewhere"
    )


def save_without_adapter(store, rows, **options):
    return start_save(sink(store, **options), rows, overwrite=True, properties=DYNAMIC_SESSION, source="elsewhere")


WRITES = [insert_into, save_as_table, save_as_wider_table, save_format, save_without_adapter]


@pytest.mark.sampled(fast=2)
@pytest.mark.embedded
@pytest.mark.parametrize("start", WRITES)
def test_unknown_partitioning_refuses_the_dynamic_option_and_a_dynamic_session(store, start, caplog):
    micro_batch(sink(store), [days(10, 20, 30, 40)])
    with pytest.raises(jjq.InvalidArgument):
        start(store, days(11, 21, 31, 41), partitionOverwriteMode="dynamic")()
    with pytest.raises(jjq.InvalidArgument):
        start(store, days(21))()
    assert ids(store) == [10, 20, 30, 40]
    assert draft_count(store) == 0
    assert not caplog.records


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("start", [insert_into, save_as_table, save_format])
def test_both_remedies_of_a_refused_backfill_work_quietly(store, start, caplog):
    micro_batch(sink(store), [days(10, 20, 30)])
    start(store, days(21), partitionedBy="day")()
    assert ids(store) == [10, 21, 30]
    start(store, days(22), partitionOverwriteMode="static")()
    assert ids(store) == [22]
    assert not caplog.records


@pytest.mark.sampled(fast=1)
@pytest.mark.embedded
@pytest.mark.parametrize("start", WRITES)
@pytest.mark.parametrize("key", ["id", None])
def test_table_that_is_only_refreshed_stays_quiet(store, start, key, caplog):
    save(sink(store, key=key), days(10, 20, 30), overwrite=True)
    for numbers in ([21, 22], [31]):
        start(store, days(*numbers))()
        assert ids(store) == numbers
    assert not caplog.records


APPENDS = {
    "stream": lambda store, rows: micro_batch(sink(store, **{STREAM_COLUMNS_OPTION: "[]"}), [rows]),
    "batch": lambda store, rows: save(sink(store), rows),
    "push": lambda store, rows: store.topic("t").push_many(rows.to_pylist()),
}


@pytest.mark.slow
@pytest.mark.sampled(11)
@pytest.mark.embedded
@pytest.mark.parametrize("start", WRITES)
@pytest.mark.parametrize("key", ["id", None])
@pytest.mark.parametrize("append", APPENDS)
def test_dynamic_overwrite_of_appended_rows_warns_once(store, start, key, append, caplog):
    save(sink(store, key=key), days(10), overwrite=True)
    APPENDS[append](store, days(20, 30, 40))
    if not (key and start is save_as_wider_table):  # that write's version does not count the removed rows
        save(sink(store, replaceWhere="day = 3"), days(31), overwrite=True, source="elsewhere")
    for number in (21, 22):
        start(store, days(number))()
        assert ids(store) == [number]
    assert caplog.text.count(PARTITIONED_BY) == 1


@pytest.mark.parametrize("key", ["id", None])
def test_table_without_current_rows_takes_any_overwrite(store, key, caplog):
    micro_batch(sink(store, key=key), [days(10, 20, 30)])
    store.delete_rows("t", "id > 0")
    insert_into(store, days(21), partitionOverwriteMode="dynamic")()
    assert ids(store) == [21]
    assert not caplog.records


@pytest.mark.parametrize("key", ["id", None])
def test_repeated_refresh_is_skipped_after_a_stream_has_begun(store, key):
    options = {"writerId": "refresh", "batchId": 0, "partitionOverwriteMode": "dynamic"}
    save(sink(store, key=key), days(10))
    save_format(store, days(11), **options)()
    micro_batch(sink(store), [days(20, 30)])
    save_format(store, days(11), **options)()
    assert ids(store) == [11, 20, 30]
    assert draft_count(store) == 0


def start_first_load(store, start, mode, number, **options):
    options |= {"partitionedBy": "day"} if mode == "dynamic" else {"replaceWhere": f"day = {number // 10}"}
    return start(store, days(number), **options)


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("start", [save_format, save_as_table])
@pytest.mark.parametrize("mode", ["dynamic", "condition"])
@pytest.mark.parametrize("options", [{"partitions": "2"}, {"key": "id"}], ids=["plain", "keyed"])
def test_first_loads_of_different_days_all_commit(store, start, mode, options):
    *commits, same_day = (start_first_load(store, start, mode, number, **options) for number in (10, 20, 30, 21))
    assert not store.topics()
    for commit in commits:
        commit()
    with pytest.raises((jjq.TopicExists, jjq.CommitConflict)):
        same_day()
    assert ids(store) == [10, 20, 30]
    assert draft_count(store) == 0


@pytest.mark.embedded
@pytest.mark.parametrize("start", [save_format, save_as_table])
def test_first_load_keeps_a_table_that_appears_just_before_its_draft(store, start, monkeypatch):
    other_commits = [start_first_load(store, start, "dynamic", 10)]
    begin = Swap.begin

    def begin_late(*arguments, **definition):
        if other_commits:
            other_commits.pop()()
        return begin(*arguments, **definition)

    monkeypatch.setattr(Swap, "begin", begin_late)
    start_first_load(store, start, "dynamic", 20)()
    assert ids(store) == [10, 20]


@pytest.mark.embedded
def test_first_load_refuses_a_table_with_another_key(store):
    commit = start_first_load(store, save_format, "dynamic", 10)
    start_first_load(store, save_format, "dynamic", 20, key="day")()
    with pytest.raises(jjq.TopicExists):
        commit()
    assert ids(store) == [20]


def timed_rows(times):
    return pa.record_batch({"ts": pa.array(times, pa.timestamp("us", "UTC"))})


def hours_of(day, zone):
    return timed_rows([datetime(2026, 3, day, hour, 30, tzinfo=ZoneInfo(zone)) for hour in range(24)])


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize(
    "session", [{"time_zone": "Europe/Berlin"}, {"properties": {"spark.sql.session.timeZone": "+01:00"}}]
)
def test_load_that_would_erase_another_local_day_is_refused(store, session, caplog):
    source = sink(store, partitionedBy="days(ts)", partitionOverwriteMode="dynamic")
    for day in (1, 1, 5):
        save(source, hours_of(day, "Europe/Berlin"), overwrite=True, source="elsewhere", **session)
    stored_rows = store.topic("t").read().read_all()
    with pytest.raises(jjq.InvalidArgument, match="2026-03-01"):
        save(source, hours_of(2, "Europe/Berlin"), overwrite=True, source="elsewhere", task=LATE_TASK, **session)
    assert store.topic("t").read().read_all() == stored_rows
    assert draft_count(store) == 0

    local_day = "ts >= TIMESTAMP '2026-03-02 00:00:00+01:00' AND ts < TIMESTAMP '2026-03-03 00:00:00+01:00'"
    save(sink(store, replaceWhere=local_day), hours_of(2, "Europe/Berlin"), overwrite=True, source="elsewhere")
    assert len(store.topic("t").read().read_all()) == 3 * 24
    save(source, hours_of(2, "UTC").slice(0, 1), overwrite=True, source="elsewhere", time_zone="Z")
    assert len(store.topic("t").read().read_all()) == 2 * 24 + 2
    assert not caplog.records


@pytest.mark.embedded
def test_repeated_load_of_a_local_day_is_skipped_instead_of_refused(store):
    options = {"partitionedBy": "days(ts)", "partitionOverwriteMode": "dynamic"}
    source = sink(store, writerId="load", batchId=0, **options)
    save(source, hours_of(2, "Europe/Berlin"), overwrite=True, source="elsewhere", time_zone="Europe/Berlin")
    save(sink(store), hours_of(1, "Europe/Berlin"))
    save(source, hours_of(2, "Europe/Berlin"), overwrite=True, source="elsewhere", time_zone="Europe/Berlin")
    assert len(store.topic("t").read().read_all()) == 2 * 24


@pytest.mark.embedded
@pytest.mark.parametrize("zone", ["Z", "Europe/Berlin"])
def test_load_of_a_whole_utc_day_is_checked_without_a_read(store, zone):
    rows = pa.table(hours_of(1, "UTC"))
    topic = store.create_topic("t", schema=rows.schema)
    with mock.patch.object(RecordScan, "read") as read:
        assert erased_period(topic, rows, "day", zone) is None
    assert read.call_count == 0


def erased_period(topic, rows, period, zone):
    columns = [PartitionColumn("ts", period)]
    where = matching_values([distinct_values(rows, columns, False)], columns)
    return find_erased_period(topic, where, time_extents(rows, columns), zone)


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize(("period", "fields", "step_minutes"), [("hour", 4, 2), ("day", 3, 50), ("month", 2, 60)])
def test_erased_periods_agree_with_a_comparison_of_every_row(store, period, fields, step_minutes):
    generator = random.Random(1)
    change_of_clocks = datetime(2024, 3, 31, 1, tzinfo=UTC)
    times = [change_of_clocks + timedelta(minutes=step_minutes * step) for step in range(-60, 60)]
    old_times = times[::2]
    topic = store.create_topic("t", schema=timed_rows([]).schema)
    topic.push_table(pa.table(timed_rows([*old_times, None])))

    def periods(values, zone):
        return {value.astimezone(ZoneInfo(zone)).timetuple()[:fields] for value in values}

    outcomes = set()
    for zone in ("Europe/Berlin", "Asia/Kathmandu", "America/Lima", "UTC") * 6:
        new_times = generator.sample(times, generator.choice([1, 3, 30]))
        removed_times = [time for time in old_times if periods([time], "UTC") <= periods(new_times, "UTC")]
        is_erased = bool(periods(removed_times, zone) - periods(new_times, zone))
        assert bool(erased_period(topic, pa.table(timed_rows([*new_times, None])), period, zone)) == is_erased
        outcomes.add(is_erased)
    assert outcomes == {False, True}
