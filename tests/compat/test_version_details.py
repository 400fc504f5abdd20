"""The last release shares a store with the details of versions, and its broker takes a new client's writes."""

import pyarrow as pa
import pytest

import jjq
from jjq.history.versions import WriteDetails
from tests.compat.harness import V0_15
from tests.support.brokers import serving

ROWS = pa.table({"id": [1, 2]})
DETAILS = WriteDetails("merge", 2, 0, 0)
WRITE = """
import jjq, pyarrow, sys
with jjq.open(sys.argv[1], maintenance=False) as store:
    store.topic("t").push_table(pyarrow.table({"id": [3]}), writer_id="old", batch_id=0)
    print(len(store.topic("t").versions()))
    store.delete_topic("deleted")
"""


def commit(store, topic):
    with store.stage() as stage:
        stage.write(topic, ROWS)
        store.commit(stage.finish(), details=DETAILS)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["directory", "shared"])
def test_release_writes_and_deletes_beside_details(request, tmp_path, kind):
    location = tmp_path / "store" if kind == "directory" else request.getfixturevalue("shared").url
    with jjq.open(location, maintenance=False) as store:
        topic = store.create_topic("t", schema=ROWS.schema)
        deleted_topic = store.create_topic("deleted", schema=ROWS.schema)
        commit(store, topic)
        commit(store, deleted_topic)
        assert V0_15.python("-c", WRITE, location).strip() == "3"
        assert topic.version_details() == {1: DETAILS}
        assert (
            store.engine.context.catalog.driver.rows(
                "version_details", origin=deleted_topic.id, oldest=0, statement_id=""
            )
            == []
        )


@pytest.mark.slow
def test_released_broker_stores_no_details_and_takes_a_key(tmp_path):
    release_path = V0_15.environment()["PYTHONPATH"]
    with serving(tmp_path / "store", PYTHONPATH=release_path) as served, jjq.connect(served.flight) as store:
        commit(store, store.create_topic("t", schema=ROWS.schema))
        topic = store.alter_topic("t", key="id")
        assert (topic.get(2), topic.version_details()) == ({"id": 2}, {})
