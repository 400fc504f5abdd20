"""The upgrade steps for `retention_waits` and `trim`, on a store that release 0.18.0 wrote."""

from datetime import UTC, datetime

import pytest

import jjq
from tests.compat.harness import V0_18
from tests.support.continued_topics import no_wait, numbers

__all__ = ["no_wait"]
pytestmark = pytest.mark.slow

PROGRAM = """
import sys, jjq
from datetime import UTC, datetime
with jjq.open(sys.argv[1], maintenance=False) as store:
    topic = store.create_topic("log", segment_rows=1, retention="1 us", retention_waits=["gone", "billing"])
    for name in ("gone", "billing"):
        store.create_subscriber("log", name).close()
    store.delete_subscriber("gone")
    for _ in range(3):
        topic.push(b"a")

    store.create_topic("t", schema={"n": int})
    rows = {n: {"n": n, "_timestamp": datetime(2020, 1, n // 10, tzinfo=UTC)} for n in (10, 11, 30)}
    store.overwrite_topic("t", [rows[10], rows[30]])
    store.overwrite_topic("t", [rows[11]], "n = 11")
    store.create_subscriber("t", "slow", start="earliest").close()
"""


def test_upgrade_steps_give_the_earlier_results(tmp_path):
    V0_18.python("-c", PROGRAM, tmp_path / "store")
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.delete_subscriber("billing")
        assert store.maintain().expired == 0
        assert [reader["id"] for reader in store.stats()["readers"] if reader["state"] == "missing"] == ["log/gone"]
        store.alter_topic("log", retention_waits=["billing"])
        store.maintain()
        assert store.topic("log").count() == 0

        topic = store.topic("t")
        time = datetime(2020, 1, 2, tzinfo=UTC)
        with pytest.raises(jjq.TopicInUse):
            topic.trim(time)
        topic.trim(topic.resolve(time))
        assert numbers(store) == [30, 11]
        store.delete_subscriber("slow")
        topic.trim(time)
        assert numbers(store) == [30]
