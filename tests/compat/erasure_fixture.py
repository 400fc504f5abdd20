"""Fills a store with the state on which later erasures rely. Only the recorder runs `fill`."""

import jjq
from tests.compat.keyed_fixture import serving
from tests.support.kafka import batch

SCHEMA = {"user": int, "email": str}
EMAILS = ["ann@example.org", "bob@example.org", "cy@example.org"]


def fill(location: str) -> None:
    """`vacuumed` has no `history`, but a vacuum gave it a base after user 0 was deleted.

    The rows of `visits` are dead letters in `first`, and those are dead letters in `second`. A Kafka producer has put the
    key 1 in partition 1 of the compacted topic `routed`.
    """
    rows = [{"user": user, "email": email} for user, email in enumerate(EMAILS)]
    with jjq.open(location, maintenance=False) as store:
        vacuumed = store.create_topic("vacuumed", schema=SCHEMA, key="user")
        vacuumed.push_many(rows)
        vacuumed.delete(0)
        store.vacuum("vacuumed", 0)
        assert (vacuumed.offsets()[0].start, len(vacuumed.table())) == (4, 2)

        store.create_topic("visits", schema=SCHEMA).push_many(rows)
        for name, dead_letter in (("visits", "first"), ("first", "second")):
            with store.channel(name, "work", create=True, max_attempts=1, dead_letter=dead_letter) as channel:
                for delivery in channel.receive(len(rows)):
                    delivery.reject()
        letters = store.topic("second")
        assert "jjq-dead-earlier-topic-ids" in dict(next(letters.records(letters.plan(0, 0, 1))).headers)

        store.create_topic("routed", partitions=2, cleanup_policy="compact", timestamps="producer")
    with serving(location) as broker:
        assert broker.wire().produce("routed", batch([b"ann"], keys=[b"1"]), 1).error_code == 0
