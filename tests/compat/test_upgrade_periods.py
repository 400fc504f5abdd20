"""The upgrade steps for the periods of a table's past, on a store that release 0.18.0 wrote."""

from datetime import UTC, datetime

import pytest

import jjq
from jjq.config import DAY_US
from tests.compat.harness import V0_18
from tests.support.kept_topics import kept_ids, maintain

pytestmark = pytest.mark.slow

PROGRAM = """
import sys, jjq
from datetime import UTC, datetime
with jjq.open(sys.argv[1], maintenance=False) as store:
    store.create_topic("users", schema={"id": int}, key="id", history="1 hour")
    for name in ("t", "emptied"):
        store.create_topic(name, schema={"id": int}, retention="1 hour").push_many([{"id": 1}, {"id": 2}])
        store.delete_rows(name, "id = 1")
    late = store.create_topic("late", schema={"id": int}, timestamps="producer")
    for day in (1, 3):
        late.push({"id": day}, timestamp=datetime(2020, 1, day, tzinfo=UTC))
"""


def test_upgrade_steps_give_the_earlier_results(tmp_path):
    V0_18.python("-c", PROGRAM, tmp_path / "store")
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        users = store.swap_topic(store.draft_topic("users", schema={"id": int}, key="id"))
        store.alter_topic("users", history=None)
        users.push_many([{"id": 1}, {"id": 1}])
        store.alter_topic("t", history="1 day")
        store.overwrite_topic("emptied", [])
        assert store.topic("emptied").read(version=1).read_all()["id"].to_pylist() == [1, 2]

        maintain(store, now=store.context.now_us() + DAY_US // 2)

        assert store.topic("users").read().read_all()["id"].to_pylist() == [1, 1]
        assert (len(kept_ids(store)), kept_ids(store, "emptied")) == (1, [])

        late = store.overwrite_topic("late", [{"id": 1, "_timestamp": datetime(2020, 1, 1, tzinfo=UTC)}], "id = 1")
        time = datetime(2020, 1, 2, tzinfo=UTC)
        assert late.read(time).read_all()["id"].to_pylist() == [3]
        assert late.read(late.resolve(time)).read_all()["id"].to_pylist() == [3, 1]
