"""A read has whole commits even if the topic gains a partition while the read is planned."""

import itertools

import pytest

import jjq
from jjq.engine.topic_log import EngineTopicLog

READS = {
    "plain": lambda topic: topic.read(),
    "filtered": lambda topic: topic.read(where="n >= 0"),
    "feed": lambda topic: topic.change_feed(),
    "feed from a version": lambda topic: topic.change_feed(starting_version=0),
    "feed up to a point": lambda topic: topic.change_feed(end=jjq.ReadPoint.of(topic)),
}


@pytest.mark.sampled(2, fast=1)
@pytest.mark.parametrize("read", READS)
def test_a_read_has_all_or_none_of_a_commit_to_a_new_partition(tmp_path, monkeypatch, read):
    calls_left = -1

    def interrupted(original):
        def call(*arguments, **options):
            nonlocal calls_left
            if (calls_left := calls_left - 1) == 0:
                grown = store.alter_topic(topic.name, partitions=2)
                grown.push_many([{"n": n} for n in range(10)], keys=list(range(10)), atomic=True)
            return original(*arguments, **options)

        return call

    for name in ("row", "offsets", "resolve", "feed_versions"):
        monkeypatch.setattr(EngineTopicLog, name, interrupted(getattr(EngineTopicLog, name)))
    with jjq.open(tmp_path, maintenance=False) as store:
        for step in itertools.count(1):
            topic = store.create_topic(f"t{step}", schema={"n": int})
            topic.push({"n": 0})
            calls_left = step
            assert READS[read](topic).read_all().num_rows in (1, 11), step
            if calls_left > 0:
                break
    assert step > 1
