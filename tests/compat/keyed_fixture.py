"""Fills a store with keyed topics, Kafka groups and producer sequences. Only the recorder runs `fill`."""

import contextlib
from collections.abc import Iterator
from datetime import UTC, date, datetime
from decimal import Decimal
from unittest import mock

import pyarrow as pa

import jjq
from tests.support.kafka import KafkaBroker, Wire, batch, kafka_serving

START_US = 1_700_000_000_000_000
PRODUCER, RESTARTED = 2**61 + 12345, 7
# One key column of each encoding, and values that need its escapes.
KEY = {
    "text": "a,b\\c é",
    "bytes": b"\xff,",
    "flag": True,
    "number": -(2**40),
    "price": Decimal("1.50"),
    "day": date(1969, 12, 31),
    "seen": datetime(2020, 1, 2, 3, 4, 5, 6, UTC),
    "point": {"x": 1, "y": "z"},
}


@contextlib.contextmanager
def serving(location: str) -> Iterator[KafkaBroker]:
    """A broker without background maintenance, which forgets the fixture's producers once they are a week old."""
    with mock.patch.object(jjq.Store, "begin_maintenance"), kafka_serving(location) as broker:
        yield broker


def send(wire: Wire, producer: int, epoch: int, sequence: int) -> tuple[int, int]:
    """Produces one record to `log`. Returns the error code and the offset."""
    reply = wire.produce("log", batch([b"%d" % sequence], producer=(producer, epoch, sequence)))
    return reply.error_code, reply.base_offset


def fill(location: str) -> None:
    with jjq.open(location, maintenance=False) as store:
        fill_keyed_topics(store)
        store.create_topic("log", segment_rows=2)
    with serving(location) as broker:
        wire = broker.wire()
        # The batches end up in sealed, rolled and active segments.
        for offset, each in enumerate([(RESTARTED, 0, 0), (RESTARTED, 1, 0), *((PRODUCER, 0, n) for n in range(5))]):
            assert send(wire, *each) == (0, offset)
            if offset == 3:
                broker.store.maintain(grace_us=0)
        assert wire.commit("plain", "log", 2) == 0
        partition = {"partition_index": 0, "committed_offset": 5, "committed_metadata": "note é"}
        topics = [{"name": "log", "partitions": [partition | {"committed_leader_epoch": wire.epoch("log")}]}]
        protocols = [{"name": "range", "metadata": b"\0\0\0\0\0\1\0\3log\xff\xff\xff\xff"}]
        timeouts = {"session_timeout_ms": 60_000, "rebalance_timeout_ms": 60_000}
        request = {"group_id": "joined", "protocol_type": "consumer", "protocols": protocols, **timeouts}
        joined = wire.call("JoinGroup", **request)
        if joined.error_code:  # Newer versions of the request first assign a member ID.
            joined = wire.call("JoinGroup", **request, member_id=joined.member_id)
        member = {"group_id": "joined", "member_id": joined.member_id}
        assert wire.call("SyncGroup", **member, generation_id=joined.generation_id).error_code == 0
        reply = wire.call(
            "OffsetCommit", 8, **member, generation_id_or_member_epoch=joined.generation_id, topics=topics
        )
        assert reply.topics[0].partitions[0].error_code == 0
        assert wire.call("LeaveGroup", **member, members=[{"member_id": joined.member_id}]).error_code == 0


def fill_keyed_topics(store: jjq.Store) -> None:
    """`users` had the IDs 0 to 7 at `START_US`. Then 1 was renamed, and 2 and 3 were deleted."""
    settings = {"partitions": 4, "segment_rows": 2, "timestamps": "producer"}
    users = store.create_topic("users", schema={"id": int, "name": str}, key="id", **settings)
    for number in range(8):
        users.push({"id": number, "name": "first"}, timestamp=START_US)
    store.maintain(grace_us=0)
    users.push({"id": 1, "name": "second"}, timestamp=START_US + 10)
    users.delete_many([2, 3])
    schema = pa.Table.from_pylist([KEY | {"value": 1}]).schema
    store.create_topic("composite", schema=schema, key=list(KEY), partitions=7).push(KEY | {"value": 1})
    emptied = store.create_topic("emptied", schema={"id": int}, key="id")
    emptied.push({"id": 1})
    emptied.empty()
    emptied.push({"id": 2})
