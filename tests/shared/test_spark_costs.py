"""The round trips of the Spark source and sink do not depend on the number of partitions or tasks."""

from dataclasses import replace

import pyarrow as pa
import pytest

import jjq
from jjq.columns.schema import physical_schema_of
from jjq.format.codec import crc32c
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from tests.support import readers
from tests.support.costs import WIDTHS, counting
from tests.support.writers import micro_batch, run_tasks, sink

at_both_widths = pytest.mark.parametrize("partitions", WIDTHS)


@pytest.fixture
def store(shared):
    yield shared.open()
    readers.close_stores()


@pytest.fixture
def broker(store, tmp_path):
    settings = ServerSettings(store=tmp_path, flight_port=0)
    server = FlightServer(store, settings, Guard(settings))
    server.url = f"jjq://127.0.0.1:{server.start()}"
    yield server
    readers.close_stores()
    server.stop(30)


def tasks(batch_id):
    firsts = range(batch_id * 1000, batch_id * 1000 + 1000, 100)
    return [pa.record_batch({"id": range(first, first + 100)}) for first in firsts]


@pytest.mark.sampled(1)
@at_both_widths
@pytest.mark.parametrize("through", ["url", "broker"])
def test_a_small_micro_batch_takes_ten_round_trips_and_no_object(request, store, partitions, through):
    topic = store.create_topic("t", schema={"id": int}, partitions=partitions)
    source = sink(store if through == "url" else {"broker": request.getfixturevalue("broker").url}, keyColumn="id")
    micro_batch(source, tasks(0))
    commit = run_tasks(source, tasks(1), 1)
    with counting() as costs:
        commit()
    assert costs.round_trips <= 10
    assert costs.store_wide_locks == 0
    assert {each.state for p in range(partitions) for each in topic.segments(p)} == {"active"}  # no object
    assert sorted(topic.read().read_all()["id"].to_pylist()) == list(range(2000))


@pytest.mark.sampled(1)
@at_both_widths
@pytest.mark.parametrize(
    "options",
    [{}, {"maxOffsetsPerTrigger": 5000}, {"maxBytesPerTrigger": 1 << 24}, {"where": "id >= 0"}],
    ids=lambda options: "".join(options),
)
def test_planning_takes_ten_round_trips_and_an_idle_poll_two(store, partitions, options):
    store.create_topic("t", schema={"id": int}, partitions=partitions)
    reader = readers.stream(store, startingOffsets="earliest", **options)
    start = readers.json_round_trip(reader.initialOffset())
    for batch_id in range(2):
        micro_batch(sink(store, keyColumn="id"), tasks(batch_id), batch_id)
        with counting() as costs:
            end = readers.json_round_trip(reader.latestOffset(start, reader.getDefaultReadLimit()))
            planned = reader.partitions(start, end)
        start = end
    assert costs.round_trips <= 10
    assert sorted(row["id"] for row in readers.rows(reader, planned)) == list(range(1000, 2000))
    polls = []
    for _ in range(5):
        with counting() as costs:
            assert reader.latestOffset(start, reader.getDefaultReadLimit()) == start
        polls.append(costs.round_trips)
    assert min(polls[1:]) <= 2  # the first has no pause, and a late notification adds a check to another


def test_a_poll_notices_a_replaced_store(shared, store):
    store.create_topic("t").push(b"old")
    reader = readers.stream(store, startingOffsets="earliest", failOnDataLoss=False, maxBytesPerTrigger=1 << 24)
    start = readers.json_round_trip(reader.latestOffset(reader.initialOffset(), reader.getDefaultReadLimit()))
    shared.sql(f"DROP SCHEMA {shared.schema} CASCADE")
    with jjq.open(shared.url, data=shared.bucket.url) as new:
        new.create_topic("t").push(bytes(300_000))  # an object
    end = readers.json_round_trip(reader.latestOffset(start, reader.getDefaultReadLimit()))
    assert [row["value"] for row in readers.rows(reader, reader.partitions(start, end))] == [bytes(300_000)]


def test_complete_mode_through_a_broker_creates_no_object(shared, store, broker):
    source = sink({"broker": broker.url}, key="id", partitions=4)
    for batch_id in range(3):
        micro_batch(source, tasks(batch_id), batch_id, complete=True)
    assert sorted(store.topic("t").read(latest_by_key=True).read_all()["id"].to_pylist()) == list(range(2000, 3000))
    assert shared.files() == []


def test_a_broker_keeps_no_staged_rows(store, broker):
    store.create_topic("t")
    with jjq.connect(broker.url) as remote, remote.stage(inline_bytes=1 << 20) as stage:
        stage.write("t", pa.table({"value": [b"x" * 10_000]}))
        [rows] = stage.finish()
        assert len(rows.data) > 10_000
        assert [len(each.data) for each in broker._state.staged_files.values()] == [32]
        assert remote.commit([rows]).rows == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("change", [None, "_timestamp", "_key", "id", "name", "_deleted", "partition"])
def test_a_broker_checks_rows_that_it_did_not_stage(store, broker, change):
    topic = store.create_topic("t", schema={"id": int, "name": str}, key="id", partitions=2, max_record_bytes=1024)
    with store.stage(inline_bytes=1 << 20) as stage:
        stage.write("t", pa.table({"id": [1], "name": ["x"]}))
        [rows] = stage.finish()
    schema = physical_schema_of(topic.schema)
    [row] = pa.ipc.read_record_batch(pa.py_buffer(rows.data), schema).to_pylist()
    if change == "partition":
        rows = replace(rows, partition=1 - rows.partition)
    elif change is not None:
        row[change] = {"_timestamp": 0, "id": 2, "name": "x" * 2000}.get(change)
        data = pa.RecordBatch.from_pylist([row], schema).serialize().to_pybytes()
        times = {"min_ts": 0, "max_ts": 0} if change == "_timestamp" else {}
        rows = replace(rows, data=data, length=len(data), crc=crc32c(data), **times)
    with jjq.connect(broker.url) as remote:
        if change is None:
            remote.commit([rows])
        else:
            with pytest.raises((jjq.InvalidArgument, jjq.RecordTooLarge, jjq.StagedFileMissing)):
                remote.commit([rows])
    assert topic.read().read_all().num_rows == (change is None)
