"""The ends that a directory gives are one state of the store, whatever is written while it takes them."""

import pyarrow as pa
import pytest

import jjq
from jjq.directory import end_offset_reads, source, topics

READS = {
    "offsets": lambda store: [at.end for at in store.topic("t").offsets()],
    "all topics": lambda store: [at.end for at in store.offsets()["t"].partitions],
    "read point": lambda store: list(jjq.ReadPoint.of(store.topic("t")).ends.values()),
    "read": lambda store: [*map(store.topic("t").read().read_all()["p"].to_pylist().count, range(3))],
}


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as opened:
        topic = opened.create_topic("t", schema={"p": int}, partitions=3, sync="none")
        for partition in range(3):
            topic.push({"p": partition}, partition=partition)
        yield opened


def before_each_index(monkeypatch, action):
    def take(read_rows, last_entry):
        return end_offset_reads.consistent_end_offsets(
            read_rows, lambda row, until_us: action() or last_entry(row, until_us)
        )

    for module in (source, topics):
        monkeypatch.setattr(module, "consistent_end_offsets", take)


@pytest.mark.sampled(fast=4)
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("writes", [[[0, 1, 2]], [[0], [2]], [[0, 1], [2]]], ids=["commit", "pushes", "both"])
def test_ends_are_a_state_that_the_topic_had(store, monkeypatch, read, writes):
    states, topic = [[1, 1, 1]], store.topic("t")

    def write():
        for partitions in writes:
            if len(partitions) == 1:
                topic.push({"p": partitions[0]}, partition=partitions[0])
            else:
                with store.stage() as stage:
                    for partition in partitions:
                        stage.write(topic, pa.table({"p": [partition]}), partition=partition)
                    store.commit(stage.finish())
            states.append([end + (partition in partitions) for partition, end in enumerate(states[-1])])

    before_each_index(monkeypatch, write)
    assert READS[read](store) in states
    assert len(states) > 1


@pytest.mark.parametrize("read", READS)
def test_a_clock_that_went_back_hides_no_record(store, monkeypatch, read):
    monkeypatch.setattr(end_offset_reads, "now_us", lambda: 1)
    assert READS[read](store) == [1, 1, 1]


@pytest.mark.parametrize("read", ["offsets", "all topics"])
def test_a_poll_without_concurrent_writes_reads_each_index_once(store, monkeypatch, read):
    reads = []
    before_each_index(monkeypatch, lambda: reads.append(1))
    assert READS[read](store) == reads == [1, 1, 1]
