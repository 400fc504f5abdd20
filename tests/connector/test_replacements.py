"""Reads of versions, and the reads and streams that outlast a replacement."""

import random

import pytest

import jjq
from jjq.base.clock import to_us
from pyspark_jjq.adapter import requests
from pyspark_jjq.read.legacy_stream import LegacyStreamReader
from tests.readers.model import moment
from tests.support import readers
from tests.support.adapter_requests import Adapter
from tests.support.interference import erase_before
from tests.support.skipping_streams import drain, ids, load_with_time, push, skipping, topic
from tests.support.tables import pass_history

__all__ = ["topic"]


def replace(store, *numbers):
    draft = store.draft_topic("t", mode="overwrite")
    draft.push_many([{"id": n} for n in numbers])
    return store.swap_topic(draft)


def test_version_and_time_are_read_with_the_columns_of_their_topic(store, topic):
    adapter, draft = Adapter(store), store.draft_topic("t", schema={"name": str}, key="name")
    draft.push_many([{"name": "a"}] * 2)
    store.swap_topic(draft)
    between = to_us(moment())
    store.revert_topic("t").push({"id": 3})
    assert (
        adapter.scan(adapter.table("t", version="2")) == adapter.scan(adapter.table("t", timestamp=between)) == [("a",)]
    )
    table, reader = adapter.table("t", version="1"), readers.batch(store, versionAsOf=1, failOnDataLoss=False)
    assert adapter.ask("count", table=table, moment={})["count"] == 2
    assert ids(readers.rows(reader, reader.partitions())) == [1, 2]
    listed = adapter.scan(adapter.table("t$versions"), columns=["operation", "version"])
    assert listed == [("push", 4), ("revert", 3), ("replace", 2), ("push", 1), ("create", 0)]
    store.topic("t").trim(-1)
    for read in (reader.partitions, lambda: adapter.scan(table, options={"failOnDataLoss": "false"})):
        with pytest.raises(jjq.DataLoss):
            read()


def test_options_and_statements_that_do_not_fit_are_refused(store, topic):
    adapter = Adapter(store)
    store.create_topic("keyed", schema={"id": int}, key="id")
    for call in (
        lambda: readers.stream(store, versionAsOf=0),
        lambda: readers.batch(store, versionAsOf=0, endingOffsets="latest"),
        lambda: readers.batch(store, versionAsOf=0, subscribePattern=".*"),
        lambda: adapter.table("t", version="main"),
        lambda: adapter.table("t$feed", version="0"),
        lambda: adapter.table("t$versions", privileges=["INSERT"]),
        lambda: adapter.ask("drop", name="t$versions"),
        lambda: adapter.ask("truncate", table=adapter.table("t$versions")),
        lambda: skipping(store, subscribe="keyed"),
        lambda: skipping(store, readChangeFeed=True),
    ):
        with pytest.raises(jjq.InvalidArgument):
            call()


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "id"])
def test_scans_of_one_query_see_one_version_whenever_swaps_come(store, key):
    store.create_topic("t", schema={"id": int}, key=key, sync="none").push({"id": 0})
    adapter, planned = Adapter(store), []
    table = adapter.table("t")
    for n in range(1, 6):
        answer, reader = adapter.call("scan", table=table, moment={})
        replace(store, n)
        planned.append((reader, reader.partitions(), answer["moment"]))
    assert store.maintain().errors == []
    for n, (reader, tasks, shared) in enumerate(planned):
        assert (ids(readers.rows(reader, tasks)), adapter.scan(table, moment=shared)) == ([n], [(n,)])
    store.erase_replaced("t")
    assert [row.name for row in store.context.catalog.topics()] == ["t"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{}, {"maxOffsetsPerTrigger": 1, "subscriber": "s"}, {"maxOffsetsPerTrigger": 1, "eventTimeOrder": "_timestamp"}],
    ids=str,
)
def test_stream_gets_each_appended_row_once_across_corrections_and_restarts(store, topic, options):
    rng, reader, appended = random.Random(1), skipping(store, **options), [1, 2]
    at, found = readers.advance(reader, reader.initialOffset())
    for n in range(10, 40, 3):
        push(store, *(new := range(n, n + rng.randrange(4))))
        appended += new
        end = readers.json_round_trip(reader.latestOffset(at, reader.getDefaultReadLimit()))
        if rng.random() < 0.6:
            replace(store, *range(-rng.randrange(1, 4), 0))
        if rng.random() < 0.3:
            reader = skipping(store, **options)
        reader.commit(at)
        found, at = found + readers.rows(reader, reader.partitions(at, end)), end
    assert sorted(ids(found) + drain(reader, at)[1]) == appended
    assert [subscriber.positions() for subscriber in store.subscribers()] == (
        [jjq.ReadPoint.of(store.topic("t")).ends] if "subscriber" in options else []
    )


def test_stream_without_the_option_stops_and_continues_with_it(store, topic):
    at, _ = drain(plain := skipping(store, skipChangeCommits=False))
    push(store, 3)
    store.delete_rows("t", "id = 1")
    push(store, 4)
    with pytest.raises(jjq.DataLoss, match="skipChangeCommits"):
        drain(plain, at)
    at, found = drain(skipping(store), at)
    store.revert_topic("t", force=True)
    push(store, 5)
    assert (found, drain(skipping(store), at)[1]) == ([3, 4], [5])


@pytest.mark.slow
def test_available_now_and_older_sparks_finish_several_replaced_topics(store, topic):
    at, _ = drain(skipping(store))
    for n in (3, 4):
        push(store, n)
        replace(store, 0)
    push(store, 5)
    reader = skipping(store)
    reader.prepareForTriggerAvailableNow()
    legacy = LegacyStreamReader(reader.options, reader.rows, [store.topic("t")])
    end = readers.json_round_trip(legacy.latestOffset())
    push(store, 6)
    replace(store, 0)
    assert drain(reader, at)[1] == ids(readers.rows(legacy, legacy.partitions(at, end))) == [3, 4, 5]


def test_stream_stops_only_if_unread_records_are_gone(store, topic):
    at, _ = drain(skipping(store))
    replace(store, 0)
    store.erase_replaced("t")
    push(store, 3)
    assert drain(skipping(store), at)[1] == [3]
    replace(store, 0)
    store.erase_replaced("t")
    push(store, 4)
    with pytest.raises(jjq.DataLoss):
        drain(skipping(store), at)
    assert drain(skipping(store, failOnDataLoss=False), at)[1] == [4]


def test_stream_stops_if_the_columns_change(store, topic):
    store.alter_topic("t", add_columns={"name": str})
    at, _ = drain(running := skipping(store))
    store.swap_topic(store.draft_topic("t", schema={"id": int, "renamed": str}))
    for reader in (running, skipping(store)):
        with pytest.raises(jjq.SchemaMismatch):
            drain(reader, at)


def test_overwrite_of_an_empty_table_counts_as_an_append(store):
    store.create_topic("t", schema={"id": int})
    at, _ = drain(reader := skipping(store))
    replace(store, 1)
    replace(store, 2)
    assert drain(reader, at)[1] == [1]


@pytest.mark.slow
def test_stream_gets_a_new_day_that_is_loaded_with_timestamps(store, topic):
    push(store, 4)
    at, _ = drain(reader := skipping(store, subscriber="s", maxOffsetsPerTrigger=1))
    topic.trim({0: 1})
    load_with_time(store, 5, time := moment())
    load_with_time(store, 6, time)
    push(store, 7)
    assert drain(reader, at)[1] == [5, 6, 7]


@pytest.mark.slow
@pytest.mark.parametrize("had_option", [False, True])
def test_stream_gets_new_rows_with_old_timestamps(store, topic, had_option):
    time = moment()
    push(store, 4)
    at, _ = drain(skipping(store, skipChangeCommits=had_option))
    load_with_time(store, 5, time)
    store.erase_replaced("t")
    push(store, 6)
    assert drain(skipping(store), at)[1] == [5, 6]


@pytest.mark.slow
def test_stream_gets_reverted_appends_unless_it_started_later(store, topic):
    at, _ = drain(reader := skipping(store))
    replace(store, 0)
    push(store, 3)
    store.revert_topic("t", force=True)
    later, found = drain(skipping(store))
    push(store, 4)
    legacy = LegacyStreamReader(reader.options, reader.rows, [store.topic("t")])
    end = readers.json_round_trip(legacy.latestOffset())
    assert drain(reader, at)[1] == ids(readers.rows(legacy, legacy.partitions(at, end))) == [3, 4]
    assert (found, drain(skipping(store), later)[1], drain(skipping(store), end)[1]) == ([1, 2], [4], [])
    store.erase_replaced("t")
    with pytest.raises(jjq.DataLoss):
        drain(skipping(store), at)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{"subscriber": "s"}, {"maxOffsetsPerTrigger": 1}], ids=str)
def test_stream_gets_each_appended_row_once_across_reverts(store, topic, options):
    rng, appended = random.Random(1), [1, 2]
    at, found = drain(reader := skipping(store, **options))
    replace(store, 0)
    for n in range(3, 25):
        if rng.random() < 0.6:
            push(store, n)
            appended.append(n)
        if rng.random() < 0.7:
            store.revert_topic("t", force=True)
        if rng.random() < 0.2:
            reader = skipping(store, **options)
        if rng.random() < 0.5:
            at, rows = readers.advance(reader, at)
            found += ids(rows)
    assert sorted(found + drain(reader, at)[1]) == appended


def test_version_is_not_read_without_the_rows_in_its_base(store):
    topic = store.create_topic("t", schema={"id": int}, key="id", history="1 day", sync="none")
    topic.push({"id": 1})
    pass_history(store)
    store.overwrite_topic("t", [{"id": 2}], "id = 2")
    for read in (lambda: topic.read(version=2), readers.batch(store, versionAsOf=2, latestByKey=False).partitions):
        with pytest.raises(jjq.DataLoss):
            read()
    reader = readers.batch(store, versionAsOf=2, latestByKey=True)
    assert ids(readers.rows(reader, reader.partitions())) == ids(topic.table(version=2).to_pylist()) == [1, 2]
    assert ids(topic.read(1, version=2).read_all().to_pylist()) == [2]


def test_stream_does_not_get_restored_rows_again_after_all_were_deleted(store, topic):
    at, _ = drain(skipping(store))
    store.delete_rows("t", "id > 0")
    store.restore_topic("t", version=1)
    push(store, 3)
    assert drain(skipping(store), at)[1] == [3]


def test_scan_is_planned_despite_several_corrections(store, topic, monkeypatch):
    topic.push({"id": 3})
    adapter = Adapter(store)
    table = adapter.table("t")
    erase_before(monkeypatch, requests, "point_in", store, ["id = 1", "id = 2"])
    assert adapter.scan(table) == [(3,)]
