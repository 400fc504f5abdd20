"""Streams, overwrites and earlier states account for the records that a correction carries over."""

import contextlib
import json

import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from jjq.base.clock import to_us
from pyspark_jjq.adapter.writes import batch_writer
from pyspark_jjq.read.legacy_stream import LegacyStreamReader
from tests.readers.model import moment
from tests.support import readers
from tests.support.adapter_requests import Adapter, Frame
from tests.support.continued_topics import before_swap  # noqa: F401
from tests.support.skipping_streams import drain, ids, load_with_time, push, skipping
from tests.support.writers import run_task

# ruff: noqa: F811


@pytest.fixture(params=["no consumer", "consumer"])
def topic(store, request):
    created = store.create_topic("t", schema={"id": int}, partitions=2, sync="none")
    push(store, 1, 2, 3, 4)
    if request.param == "consumer":
        store.create_subscriber("t", "consumer", start="latest")
    return created


def stored(store, **options):
    return ids(store.topic("t").read(**options).read_all().to_pylist())


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("options", [{"subscriber": "s"}, {"maxOffsetsPerTrigger": 1}], ids=str)
def test_a_stream_gets_each_carried_record_once(store, topic, before_swap, options):
    start, found = drain(reader := skipping(store, **options))
    at = start

    def push_and_read():
        nonlocal at
        push(store, 5, 6)
        at, rows = readers.advance(reader, at)
        found.extend(ids(rows))
        push(store, 7)

    before_swap(push_and_read)
    store.overwrite_topic("t", [{"id": 0}], "id < 2")
    push(store, 8)
    before_swap(lambda: push(store, 9))
    store.delete_rows("t", "id = 4")
    push(store, 10)
    assert sorted(found + drain(reader, at)[1]) == list(range(1, 11))
    legacy = LegacyStreamReader(skipping(store).options, reader.rows, [store.topic("t")])
    end = readers.json_round_trip(legacy.latestOffset())
    assert ids(readers.rows(legacy, legacy.partitions(start, end))) == list(range(5, 11))


@pytest.mark.slow
def test_a_stream_without_the_option_stops_although_its_subscriber_moves(store, topic, before_swap):
    at, _ = drain(plain := skipping(store, skipChangeCommits=False, subscriber="s"))
    before_swap(lambda: push(store, 5))
    store.delete_rows("t", "id = 1")
    push(store, 6)
    with pytest.raises(jjq.DataLoss):
        drain(plain, at)
    assert drain(skipping(store, subscriber="s"), at)[1] == [5, 6]
    assert drain(skipping(store, skipChangeCommits=False))[1] == [2, 3, 4, 5, 6]


@pytest.mark.slow
def test_a_stream_gets_a_load_with_timestamps_after_a_correction(store, topic, before_swap):
    store.delete_rows("t", "id = 1")
    at, _ = drain(reader := skipping(store))
    before_swap(lambda: push(store, 5, 6))
    load_with_time(store, 7, moment())
    assert drain(reader, at)[1] == [5, 6, 7]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("undo", ["revert", "version", "time"])
def test_earlier_states_and_undoing_keep_the_carried_records(store, topic, before_swap, undo):
    store.delete_rows("t", "id = 1")
    times, (at, _) = [moment()], drain(skipping(store))
    before_swap(lambda: (push(store, 5), times.append(moment())))
    store.overwrite_topic("t", [{"id": 0}], "id < 4")
    times.append(moment())
    after, before = store.topic("t").versions(2)
    assert (before.rows_added, after.rows_added, after.rows_removed) == (1, 1, 2)
    tables = [[2, 3, 4], [2, 3, 4, 5], [0, 4, 5]]
    assert [stored(store, version=before.version + n) for n in (-1, 0, 1)] == tables
    adapter = Adapter(store)
    assert [sorted(n for (n,) in adapter.scan(adapter.table("t", timestamp=to_us(time)))) for time in times] == tables
    for subscriber in store.subscribers():
        store.delete_subscriber(subscriber.name)
    if undo == "revert":
        store.revert_topic("t")
    else:
        store.restore_topic("t", **{undo: before.version if undo == "version" else times[1]})
    push(store, 6)
    assert (stored(store), drain(skipping(store), at)[1]) == ([2, 3, 4, 5, 6], [5, 6])


@pytest.mark.sampled(5, fast=2)
@pytest.mark.parametrize("pushed", [0, 9])
@pytest.mark.parametrize("read", ["fixed", "live", "two frames"])
def test_an_overwrite_from_its_own_topic_never_doubles_a_carried_record(store, topic, read, pushed):
    def begin():
        options = {name: value for name, value in frames[0].options.items() if name.lower() != "liveread"}
        request = {
            "options": options | {"replaceWhere": "id < 3"},
            "format": {},
            "overwrite": True,
            "session_mode": "STATIC",
        }
        request["reads"] = [frame.moment for frame in frames]
        return batch_writer(json.dumps(request), from_arrow_schema(topic.schema))

    frames = [Frame(store, topic="t", liveRead=read == "live")]
    frames[0].rows()
    if read == "two frames":
        push(store, pushed)
        frames.append(Frame(store, topic="t"))
        frames[1].rows()
    writer = begin()
    if read != "two frames":
        push(store, pushed)
    is_read = pushed == 0 and read != "fixed"
    task = run_task(writer, [pa.record_batch({"id": [0] * is_read + [1, 2]})])
    with pytest.raises(jjq.CommitConflict) if is_read else contextlib.nullcontext():
        writer.commit([task])
    assert stored(store) == sorted([1, 2, 3, 4, pushed])
