"""Seeking to the highest timestamp, and deleting records."""

from confluent_kafka import TopicPartition
from confluent_kafka.admin import OffsetSpec

from tests.support.kafka import WAIT_S

START_MS = 1_700_000_000_000


def test_highest_timestamp_is_that_of_the_first_such_record(each_broker):
    topic = each_broker.store.create_topic("t", partitions=2, timestamps="producer", segment_rows=2)
    admin = each_broker.admin()

    def highest(partition):
        (future,) = admin.list_offsets({TopicPartition("t", partition): OffsetSpec.max_timestamp()}).values()
        return future.result(WAIT_S).offset, future.result().timestamp

    for us in (5000, 9000, 7000, 9900, 1000):
        topic.push(b"a", partition=0, timestamp=START_MS * 1000 + us)
    assert [highest(0), highest(1)] == [(1, START_MS + 9), (-1, -1)]
    topic.push(b"a", partition=0, timestamp=(START_MS + 10) * 1000)
    assert highest(0) == (5, START_MS + 10)
    topic.empty()
    topic.push(b"a", partition=0, timestamp=START_MS * 1000)
    assert highest(0) == (6, START_MS)
