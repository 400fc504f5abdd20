"""A base, its consumers and an emptied topic that release 0.17.0 wrote can be read."""

import pyarrow as pa
import pytest

import jjq
from tests.compat.harness import V0_17

pytestmark = pytest.mark.slow

PROGRAM = """
import sys, time, jjq
with jjq.open(sys.argv[1], maintenance=False) as store:
    users = store.create_topic("users", schema={"id": int}, key="id", history="1 ms")
    users.push_many([{"id": 1}, {"id": 2}])
    time.sleep(0.01)
    store.maintain(grace_us=0)
    store.alter_topic("users", history="30 days")
    store.create_subscriber("users", "old").close()
    store.channel("users", "old", create=True).close()
    users.push({"id": 3})
    users.delete(2)
    assert users.count() == 2
    emptied = store.create_topic("emptied", schema={"id": int}, key="id")
    emptied.push({"id": 1})
    emptied.empty()
    emptied.push({"id": 2})
"""


def ids_of(rows):
    return pa.table(rows)["id"].to_pylist()


def test_reads_begin_with_the_base_and_consumers_keep_their_positions(tmp_path):
    path = tmp_path / "store"
    V0_17.python("-c", PROGRAM, path)
    with jjq.open(path, maintenance=False) as store:
        users = store.topic("users")
        assert ids_of(users) == [1, 3]
        assert ids_of(users.read()) == [1, 2, 3, 2]
        assert ids_of(users.read(users.resolve("earliest"))) == [3, 2]

        assert store.create_subscriber("users", "old", exist_ok=True).pop().value["id"] == 3
        assert store.channel("users", "old", create=True).counts().depth == 2

        with pytest.raises(jjq.DataLoss):
            store.topic("emptied").change_feed({0: 1})
        assert ids_of(store.topic("emptied").change_feed("earliest")) == [2]
