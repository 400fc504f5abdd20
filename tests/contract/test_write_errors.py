"""A retryable error means that nothing was written; other errors report what was."""

import pickle

import pyarrow as pa
import pytest

import jjq
from tests.support.write_faults import VALUES, fail_partition, indexes_in, stored


@pytest.mark.parametrize("uncertain", [False, True])
@pytest.mark.parametrize(
    "push",
    [lambda t: t.push_many(VALUES, keys=VALUES), lambda t: t.push_table(pa.table({"value": VALUES}), key="value")],
    ids=["many", "table"],
)
def test_partial_failure_reports_what_was_written(store, monkeypatch, push, uncertain):
    topic = store.create_topic("t", partitions=3, sync="none")
    fail_partition(monkeypatch, 1, after_writing=uncertain)
    with pytest.raises(jjq.StoreError) as caught:
        push(topic)
    error = pickle.loads(pickle.dumps(caught.value))
    assert (error.code, error.retryable) == ("store_error", False)
    assert error.outcome == ("unknown" if uncertain else "partial")
    assert [(r.partition, r.start, r.end) for r in error.written] == [(0, 0, len(indexes_in(0)))]
    topic.push_many([VALUES[i] for i in error.unwritten], partition=0)
    assert stored(topic) == VALUES


@pytest.mark.parametrize(("full", "retryable"), [(0, True), (1, False)])
def test_full_partition_is_retryable_only_if_nothing_was_written(store, full, retryable):
    topic = store.create_topic("t", partitions=3, ephemeral=True, max_records=20, when_full="refuse")
    topic.push_many(VALUES, partition=full)
    with pytest.raises(jjq.TopicFull) as caught:
        topic.push_many(VALUES, keys=VALUES)
    assert caught.value.retryable is retryable
    assert len(stored(topic)) == 20 + sum(r.end - r.start for r in caught.value.written)


def test_producer_does_not_repeat_an_uncertain_append(store, monkeypatch):
    topic = store.create_topic("t", sync="none")
    fail_partition(monkeypatch, 0, after_writing=True)
    with store.producer(delivery_timeout_s=1) as producer, pytest.raises(jjq.StoreError) as caught:
        producer.push("t", b"1").result()
    assert (caught.value.outcome, stored(topic)) == ("unknown", [b"1"])


def fail(*args, **options):
    raise jjq.StoreError("the disk failed")


def test_failed_trim_does_not_fail_the_push(store, monkeypatch):
    topic = store.create_topic("t", ephemeral=True)
    monkeypatch.setattr("jjq.engine.write.ephemeral.RecordLimit.trim_after_append", fail)
    assert topic.push(b"1").offset == 0


def test_failed_timestamp_lookup_does_not_fail_the_commit(store, monkeypatch):
    topic = store.create_topic("t", partitions=3, timestamps="producer")
    with monkeypatch.context() as patched:
        patched.setattr("jjq.storage.reader.LogReader.plan", fail)
        topic.push_many(VALUES, keys=VALUES, timestamps=[1_700_000_000_000_000 + n for n in range(20)], atomic=True)
    assert stored(topic) == VALUES


@pytest.mark.parametrize("char", ["a", "%", "\n", '"', "т", "温", "🌡", "\udc80"], ids=ascii)
@pytest.mark.sampled(fast=4)
def test_long_error_keeps_its_class_and_fields(store, monkeypatch, char):
    def refuse(*args):
        raise jjq.StoreError(char * 10_000, path="p" * 1970, outcome="unknown", operation="o" * 1950)

    monkeypatch.setattr("jjq.engine.backend.Engine.writers", refuse)
    for _ in range(30):  # between 8 and 16 KiB, gRPC rejects trailers at random
        with pytest.raises(jjq.StoreError) as caught:
            store.writers()
        assert (caught.value.outcome, caught.value.retryable) == ("unknown", False)
