"""The read operation, on both kinds of store."""

import asyncio
import threading

import pytest

import jjq
from jjq.engine.read import PartitionRead, PartitionRequest, ReadLoss, WaitingRead, batches_of, read
from tests.support.shared import LARGE


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def store(request, tmp_path):
    if request.param == "shared":
        yield request.getfixturevalue("shared").open()
        return
    with jjq.open(tmp_path, maintenance=False) as opened:
        yield opened


def values(batch):
    return batch["value"].to_pylist()


@pytest.mark.sampled(1)
def test_each_position_gets_its_batch_end_loss_or_error(store):
    full, emptied, deleted = (store.create_topic(name) for name in ("full", "emptied", "deleted"))
    for topic in (full, emptied, deleted):
        topic.push_many([b"a", b"b", b"c"])
    emptied.empty()
    store.delete_topic("deleted")
    offsets = [(deleted, 0), (full, 1), (full, 3), (full, 5), (full, 1 << 63), (emptied, 1)]
    gone, records, end, beyond, far, expired = read(
        [PartitionRequest(topic, 0, offset, 0) for topic, offset in offsets]
    )
    assert [each.has_news() for each in (gone, records, end, beyond, far, expired)] == [True, True, False, *[True] * 3]
    with pytest.raises(jjq.TopicDeleted):
        gone.read()
    assert values(records.read()) == [b"b", b"c"]
    assert (end.read(), end.offsets.end) == (None, 3)
    losses = [each.read() for each in (beyond, far, expired)]
    assert [(each.kind, each.error.earliest) for each in losses] == [("rewound", 3), ("rewound", 3), ("expired", 3)]
    assert (losses[0].error.lost, losses[2].error.lost) == (2, 2)


def test_a_batch_keeps_to_its_limits_but_has_at_least_one_record(store):
    topic = store.create_topic("t", compression=None)
    topic.push_many([bytes(1000)] * 100)
    limits = [{"max_rows": 7}, {"max_bytes": 10_000}, {"max_bytes": 1}]
    by_rows, by_bytes, least = (
        each.read().num_rows for each in read([PartitionRequest(topic, 0, 0, **each) for each in limits])
    )
    assert (by_rows, least) == (7, 1)
    assert 5 <= by_bytes <= 15


@pytest.mark.sampled(1)
def test_records_that_expire_after_the_check_are_a_loss(store):
    topic = store.create_topic("t")
    topic.push(LARGE)
    (part,) = read([PartitionRequest(topic, 0, 0, 0)])
    assert part.find_loss() is None
    topic.empty()
    store.maintain(grace_us=0)
    found = part.read()
    assert isinstance(found, ReadLoss)
    assert (found.kind, found.error.earliest) == ("expired", 1)


def test_a_newer_schema_refreshes_the_handle(store):
    stale = store.create_topic("t", schema={"a": "int64"})
    store.alter_topic("t", add_columns={"b": "string"}).push({"a": 1, "b": "x"})
    assert PartitionRead(PartitionRequest(stale, 0, 0)).read().select(["a", "b"]).to_pylist() == [{"a": 1, "b": "x"}]


def test_batches_of_several_parts_come_in_order(store):
    topic = store.create_topic("t", partitions=3)
    for partition in range(3):
        topic.push(b"%d" % partition + LARGE, partition=partition)
    found = batches_of(read([PartitionRequest(topic, partition, 0) for partition in (2, 0, 1)]), ())
    assert [values(batch)[0][:1] for batches in found for batch in batches] == [b"2", b"0", b"1"]


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("how", ["sync", "async"])
@pytest.mark.parametrize("event", ["push", "stop", "delete"])
def test_a_wait_ends_early(store, how, event):
    wanted = [PartitionRequest(store.create_topic(name, partitions=2), 1, 0, 0) for name in "ab"]

    def attempt(wait):
        parts = reading.poll(wanted, 1 << 20, wait)
        return parts if wait.is_last or any(each.has_news() for each in parts) else []

    async def wait_async():
        return attempt(reading.next_attempt()) or await reading.until_in_thread(attempt)

    with WaitingRead(store.context, 3600) as reading:
        act = {
            "push": lambda: store.topic("b").push(b"x", partition=1),
            "stop": reading.stop,
            "delete": lambda: store.delete_topic("b"),
        }
        acting = threading.Timer(0.05, act[event])
        acting.start()
        parts = reading.read_partitions(wanted, 1 << 20) if how == "sync" else asyncio.run(wait_async())
        acting.join()
    assert [each.has_news() for each in parts] == [False, event != "stop"]
