"""The round trips of writes do not depend on the number of partitions, and none takes the store-wide lock."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pyarrow as pa
import pytest

import jjq
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from tests.support.costs import WIDTHS, Costs, counting
from tests.support.shared import LARGE, Shared, values, wait_until

KEYS = [b"key %d" % number for number in range(1000)]
at_both_widths = pytest.mark.parametrize("partitions", WIDTHS)


@pytest.fixture(params=["embedded", "broker"])
def store(request, shared, tmp_path):
    if request.param == "embedded":
        yield shared.open()
        return
    served, settings = shared.open(), ServerSettings(store=tmp_path, flight_port=0)  # no token file
    server = FlightServer(served, settings, Guard(settings))
    try:
        with jjq.connect(f"jjq://127.0.0.1:{server.start()}") as remote:
            yield remote
    finally:
        server.stop(30)


def warm_topic(store, partitions, **settings):
    """Returns a topic whose definition is cached, and whose partitions all have an active segment."""
    topic = store.create_topic("t", partitions=partitions, **settings)
    topic.push_many(KEYS, keys=KEYS)
    topic.push_many(KEYS, keys=KEYS)
    return topic


def records_at(topic, positions):
    table = topic.read(metadata=["_partition", "_offset"]).read_all()
    stored = {(row["_partition"], row["_offset"]): row["value"] for row in table.to_pylist()}
    return [stored[each.partition, each.offset] for each in positions]


@pytest.mark.sampled(1)
@at_both_widths
def test_a_keyed_push_is_one_statement(store, partitions):
    topic, pushed = warm_topic(store, partitions), [key.upper() for key in KEYS]
    with counting() as costs:
        positions = topic.push_many(pushed, keys=KEYS)
    assert costs == Costs(round_trips=1, store_wide_locks=0)
    assert len(positions.ranges) == partitions
    assert records_at(topic, positions) == pushed


@pytest.mark.sampled(1)
@at_both_widths
def test_a_producer_flush_is_one_statement(store, partitions):
    topic = warm_topic(store, partitions)
    with store.producer(linger_ms=60_000) as producer:
        futures = [producer.push("t", key.upper(), key=key) for key in KEYS]
        with counting() as costs:
            producer.flush()
    assert costs == Costs(round_trips=1, store_wide_locks=0)
    assert records_at(topic, [each.result() for each in futures]) == [key.upper() for key in KEYS]


@pytest.mark.sampled(1)
@at_both_widths
def test_starting_segments_needs_no_transaction(shared, partitions):
    topic = warm_topic(shared.open(), partitions, segment_rows=1)
    with counting() as costs:
        topic.push_many(KEYS, keys=KEYS)
    assert costs == Costs(round_trips=2, store_wide_locks=0)  # the second one checks the backlog
    assert [each.state for each in topic.segments(0)] == ["rolled", "rolled", "active"]


@pytest.mark.sampled(1)
@at_both_widths
def test_pushes_that_wait_together_share_a_statement_across_partitions(shared, partitions):
    store = shared.open()
    topic, appender = warm_topic(store, partitions), store.context.storage.appender
    mutex, groups = appender._groups[topic.id]
    with counting() as costs, ThreadPoolExecutor(40) as pool:
        with mutex:  # stands for a statement in flight
            pushes = [pool.submit(topic.push, b"%d" % n, partition=n % partitions) for n in range(40)]
            wait_until(lambda: groups._open_group is not None and len(groups._open_group.requests) == 40)
        positions = [each.result() for each in pushes]
    assert costs.round_trips == 1
    assert records_at(topic, positions) == [b"%d" % n for n in range(40)]


@pytest.mark.sampled(1)
@at_both_widths
def test_a_commit_of_files_costs_the_same_at_any_width(shared_database, tmp_path, partitions):
    url = Shared(shared_database, None).url
    with jjq.open(url, data=tmp_path / "data", maintenance=False) as store:  # a directory is the quickest bucket
        commit_two_stages(store, partitions)


def commit_two_stages(store, partitions):
    topic, staged = warm_topic(store, partitions), []
    for _ in range(2):
        with store.stage() as stage:
            stage.write(topic, pa.table({"value": KEYS}), key="value")
            staged += stage.finish()
    with counting() as costs:
        commit = store.commit(staged, "w", 1)
    assert costs == Costs(round_trips=3, store_wide_locks=0)
    assert sum(end - start for start, end in commit.positions["t"].values()) == 2 * len(KEYS)
    assert sorted(values(topic)) == sorted(KEYS * 4)


@pytest.mark.sampled(1)
@at_both_widths
def test_a_small_commit_creates_no_object(shared, partitions):
    store = shared.open()
    topic = warm_topic(store, partitions)
    with counting() as costs:
        first = topic.push_table(pa.table({"value": KEYS}), key="value", writer_id="w", batch_id=1)
    assert costs.round_trips <= 4
    assert not costs.store_wide_locks
    again = topic.push_table(pa.table({"value": KEYS}), key="value", writer_id="w", batch_id=1)
    assert (again.duplicate, [(r.partition, r.start, r.end) for r in again.ranges]) == (
        True,
        [(r.partition, r.start, r.end) for r in first.ranges],
    )
    assert records_at(topic, first) == KEYS
    assert (len(values(topic)), shared.files()) == (3 * len(KEYS), [])
    assert store.verify().ok


def test_staged_rows_follow_a_schema_change_and_commit_once(shared):
    store = shared.open()
    topic = store.create_topic("t", schema={"n": "int32"})
    with store.stage(inline_bytes=1 << 20) as stage:
        stage.write(topic, pa.table({"n": pa.array([1], pa.int32())}))
        (rows,) = [jjq.StagedFile.from_json(each.to_json()) for each in stage.finish()]
    shared.open().topic("t").push_table(pa.table({"n": [1 << 40], "note": ["wide"]}), merge_schema=True)
    with pytest.raises(jjq.StagedFileMissing):
        store.commit([replace(rows, rows=2)])
    assert store.commit([rows]).positions == {"t": {0: (1, 2)}}
    with pytest.raises(jjq.InvalidArgument):
        store.commit([rows])
    assert store.topic("t").read().read_all().to_pylist() == [{"n": 1 << 40, "note": "wide"}, {"n": 1, "note": None}]


@pytest.mark.sampled(1)
def test_small_and_large_requests_of_one_push_keep_their_records(store):
    topic = store.create_topic("t", partitions=4)
    keys = KEYS[:8]
    pushed = [LARGE + key if number % 3 == 0 else key for number, key in enumerate(keys)]
    assert records_at(topic, topic.push_many(pushed, keys=keys)) == pushed


@pytest.mark.sampled(1)
def test_a_keyed_push_is_routed_again_after_partitions_are_added(shared, store):
    topic = warm_topic(store, 2)
    shared.open().alter_topic("t", partitions=5)
    positions = topic.push_many(KEYS, keys=KEYS)
    assert [each.partition for each in positions] == [topic.choose(None, key)[0] for key in KEYS]
    assert len(positions.ranges) == 5


def test_concurrent_wide_writes_neither_deadlock_nor_lose_records(shared):
    shared.open().create_topic("t", partitions=6, segment_rows=7)
    keys, start = KEYS[:24], threading.Barrier(4)

    def write(writer):
        topic, found = shared.open(retry_s=0).topic("t"), []
        start.wait()
        for number in range(6):
            pushed = [b"%d %d %s" % (writer, number, key) for key in keys]
            if (writer + number) % 3 == 0:
                positions = topic.push_many(pushed, keys=keys, atomic=True)
            else:
                pushed = [LARGE + each for each in pushed[:3]] if number == 4 else pushed
                positions = topic.push_many(pushed, keys=keys[: len(pushed)])
            found += zip(positions, pushed, strict=True)
        return found

    with ThreadPoolExecutor(4) as pool:
        positions, pushed = zip(*(pair for found in pool.map(write, range(4)) for pair in found), strict=True)
    store = shared.open()
    assert records_at(store.topic("t"), positions) == list(pushed)
    assert len(values(store.topic("t"))) == len(pushed)
    assert store.verify().ok


def test_a_swap_takes_as_many_round_trips_for_any_width(shared):
    store, round_trips = shared.open(), set()
    for partitions in WIDTHS:
        warm_topic(store, partitions)
        with counting() as costs:
            draft = store.draft_topic("t", mode="overwrite")
            draft.push_many(KEYS, keys=KEYS)
            store.swap_topic(draft)
        round_trips.add(costs.round_trips)
        assert len(store.topic("t").read().read_all()) == len(KEYS)
        store.delete_topic("t")
    assert len(round_trips) == 1
