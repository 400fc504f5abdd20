"""A deadline that release 0.18.0 stored keeps tombstones for a day, and its bases are safe for late consumers."""

import pytest

import jjq
from tests.compat.harness import V0_18
from tests.support.tables import files_with, pass_history

pytestmark = pytest.mark.slow

PROGRAM = """
import sys, time, jjq
with jjq.open(sys.argv[1], maintenance=False) as store:
    # These are the settings that the release's broker stored for a Kafka client.
    settings = {"max.compaction.lag.ms": "1"}
    topic = store.create_topic("t", cleanup_policy="compact", history="1 ms", compression=None, kafka_settings=settings)
    store.create_subscriber("t", "late", on_data_loss="skip").close()
    topic.push_many([b"1", b"2", None, b"3"], keys=list("abac"))
    time.sleep(0.003)
    assert store.maintain().expired_records == 4
"""


def test_tombstones_stay_until_their_retention_is_removed(tmp_path):
    V0_18.python("-c", PROGRAM, tmp_path / "store")
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.topic("t").push_many([b"4", None], keys=["<ann>"] * 2)
        pass_history(store)
        with store.subscriber("late") as subscriber:
            records = [(record.key, record.value) for record in iter(subscriber.pop, None)]
            assert records == [(b"b", b"2"), (b"c", b"3"), (b"<ann>", None)]
            assert subscriber.skipped == 1  # the release has erased the delete of "a"
        store.maintain(grace_us=0)
        assert files_with(store.path / "topics", b"<ann>") != []

        store.alter_topic("t", kafka_settings={"delete.retention.ms": "0"})
        store.maintain(grace_us=0)
        assert files_with(store.path / "topics", b"<ann>") == []
