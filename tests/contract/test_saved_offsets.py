"""An offset that a job has saved gets every later record, although the store knows nothing of that job."""

import itertools

import pytest

CHANGES = {
    "delete": lambda store: store.delete_rows("t", "value = '0'"),
    "overwrite": lambda store: store.overwrite_topic("t", []),
    "restore": lambda store: store.restore_topic("t", version=0),
}
LATER_VALUES = [b"3", b"4", b"5"]


def read(store, start):
    return store.topic("t").read(start).read_all()["value"].to_pylist()


def head(store, start):
    return store.topic("t").head(9, {0: start})["value"].to_pylist()


def follow(store, start):
    positions = {0: (start, store.topic("t").offsets()[0].lineage)}
    records = itertools.chain.from_iterable(store.follow("t", positions))
    values = [next(records).value]
    while values[-1] != LATER_VALUES[-1]:
        values.append(next(records).value)
    return values


def subscribe(store, start):
    with store.create_subscriber("t", start=start) as subscriber:
        return [record.value for record in subscriber.poll(9)]


def receive(store, start):
    with store.channel("t", "work", create=True, start=start) as channel:
        return [delivery.record.value for delivery in channel.receive(9)]


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize("change", CHANGES)
def test_saved_offset_gets_every_later_record(store, change):
    topic = store.create_topic("t", sync="none")
    topic.push_many([b"0", b"1", b"2"])
    saved_offset = topic.offsets()[0].end

    CHANGES[change](store)
    store.topic("t").push_many(LATER_VALUES)

    for reader in (read, head, follow, subscribe, receive):
        assert reader(store, saved_offset) == LATER_VALUES, reader.__name__


@pytest.mark.embedded
def test_pipe_from_a_saved_offset_gets_every_later_record(store):
    topic = store.create_topic("t", sync="none")
    topic.push_many([b'{"n": 0}', b'{"n": 1}'])
    store.delete_rows("t", "_offset = 0")
    topic.push_many([b'{"n": 2}', b'{"n": 3}'])

    store.create_pipe("t", "table", start=2)
    store.run_pipes()

    assert store.topic("table").read().read_all()["n"].to_pylist() == [2, 3]


def test_read_from_a_saved_offset_switches_an_open_handle(store):
    topic = store.create_topic("t", sync="none")
    topic.push_many([b"0", b"1", b"2"])
    CHANGES["delete"](store)
    store.topic("t").push_many(LATER_VALUES)
    assert topic.read(3).read_all()["value"].to_pylist() == LATER_VALUES


def test_offsets_before_removed_rows_warn_once_for_all_partitions(store, caplog):
    topic = store.create_topic("t", partitions=2, sync="none")
    for partition in range(2):
        topic.push_many(list("abcxd"), partition=partition)
    store.delete_rows("t", "value = 'x'")

    assert read(store, 4) == [b"d"] * 2
    assert not caplog.records
    assert read(store, 2) == [b"b", b"c", b"d"] * 2
    assert [entry.name for entry in caplog.records] == ["jjq.topic"]
