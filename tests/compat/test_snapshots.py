"""Release 0.3.0 works beside snapshots, and refuses the topics whose tables it would get wrong."""

import json
import subprocess
import sys

import pytest

import jjq
from tests.compat.harness import V0_3, broker
from tests.support.cold import maintain
from tests.support.stores import assert_intact
from tests.support.tables import eager_snapshots, pass_history  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("eager_snapshots")]
SCHEMA = {"id": int, "n": int}
OPEN = """import json, sys, jjq
store = jjq.connect(sys.argv[1]) if sys.argv[1].startswith("jjq:") else jjq.open(sys.argv[1], maintenance=False)
"""
READ_ALL = """
results = {}
for name in sys.argv[2:]:
    try:
        results[name] = store.topic(name).read(latest_by_key=True).read_all().num_rows
    except (jjq.InvalidArgument, jjq.DataLoss):
        results[name] = "refused"
store.maintain(grace_us=0)
print(json.dumps(results))
"""
CHANGE = """
store.topic("emptied").empty()
store.topic("emptied").push({"id": 99})
store.topic("plain").delete(0)
store.delete_topic("deleted")
assert store.maintain(grace_us=0).errors == [] and store.verify().ok
"""


def create(store, name, **settings):
    store.create_topic(name, schema=SCHEMA, key="id", **settings).push_many([{"id": n, "n": 1} for n in range(5)])


def sizes(location, *names):
    with jjq.open(location, maintenance=False) as store:
        return [len(store.topic(name).table()) for name in names]


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.exhaustive)])
def location(request, tmp_path):
    if request.param == "directory":
        return tmp_path
    shared = request.getfixturevalue("shared")
    shared.sql("UPDATE store SET format = 1")  # as if the release had created it
    return shared.url


@pytest.mark.rotated(V0_3)
def test_the_release_changes_topics_that_have_snapshots(location):
    with jjq.open(location, maintenance=False) as store:
        for name in ("plain", "emptied", "deleted"):
            create(store, name)
        assert maintain(store).snapshots == 3
    V0_3.python("-c", OPEN + CHANGE, location)
    assert sizes(location, "plain", "emptied") == [4, 1]
    with jjq.open(location, maintenance=False) as store:
        maintain(store)
        assert [each.topic_id for each, _ in store.context.catalog.snapshots.all()] == [store.topic("plain").id]
        assert assert_intact(store).unknown == []


@pytest.mark.rotated(V0_3)
def test_the_release_refuses_sequence_by_and_bases(tmp_path):
    names = ["sequenced", "keyed", "compact"]
    with jjq.open(tmp_path, maintenance=False) as store:
        create(store, "sequenced", sequence_by="n")
        create(store, "keyed")
        store.create_topic("compact", cleanup_policy="compact").push(b"value", key="key")
        pass_history(store, "keyed")
        pass_history(store, "compact")
    assert json.loads(V0_3.python("-c", OPEN + READ_ALL, tmp_path, *names)) == dict.fromkeys(names, "refused")
    with broker(tmp_path, "--no-http") as addresses:
        found = json.loads(V0_3.python("-c", OPEN + READ_ALL, addresses["flight"], *names))
    assert found == dict.fromkeys(names, "refused")
    assert sizes(tmp_path, *names) == [5, 5, 1]
    with jjq.open(tmp_path, maintenance=False) as store:
        for name in names[:2]:
            store.delete_topic(name)
    command = [sys.executable, "-m", "jjq", "repair", "--store", str(tmp_path)]
    subprocess.run(command, env=V0_3.environment(), check=False, capture_output=True)
    assert sizes(tmp_path, "compact") == [1]


@pytest.mark.exhaustive
def test_lookups_work_through_the_released_broker(tmp_path):
    with broker(tmp_path, "--no-http", release=V0_3) as addresses, jjq.connect(addresses["flight"]) as client:
        create(client, "t")
        assert client.topic("t").get(3) == {"id": 3, "n": 1}
        assert client.topic("t").get_many([4, 9, 0])["id"].to_pylist() == [4, 0]
