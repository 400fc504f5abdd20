"""Releases before 0.3.0 know no declared keys. They refuse a keyed topic, or use it through a broker that checks them."""

import json
import subprocess
import sys

import pytest

import jjq
from jjq import recovery
from tests.compat.harness import V0_2, V0_3, before, broker

pytestmark = pytest.mark.slow
SCHEMA = {"id": int, "name": str}
PROGRAM = """import io, json, sys
import jjq, pyarrow as pa

store = jjq.connect(sys.argv[1]) if sys.argv[1].startswith("jjq:") else jjq.open(sys.argv[1], maintenance=False)
row = {"id": 1, "name": "old"}
rows, topic = pa.Table.from_pylist([row]), lambda: store.topic("t")

def produce():
    with store.producer() as producer:
        producer.push("t", row).result()

def stage():
    with store.stage() as stage:
        stage.write("t", pa.table({"id": [2], "name": ["staged"]}))
        store.commit(stage.finish())

calls = {
    "push": lambda: topic().push(row),
    "push_many": lambda: topic().push_many([row]),
    "push_table": lambda: topic().push_table(rows),
    "wrong key": lambda: topic().push(row, key="2"),
    "wrong partition": lambda: topic().push(row, key="1", partition=0),
    "producer": produce,
    "alter": lambda: store.alter_topic("t", partitions=8),
    "stage": stage,
    "right key": lambda: topic().push(row, key="1") and None,
    "read": lambda: topic().read(columns=["name"]).schema.names,
    "list": lambda: [each.name for each in store.topics()],
    "other topic": lambda: store.topic("other").push(b"x") and None,
}
results = {}
for name, call in calls.items():
    try:
        results[name] = call()
    except jjq.InvalidArgument:
        results[name] = "refused"
store.maintain()
store.close()
print(json.dumps(results))
"""


def create(location):
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("other")
        topic = store.create_topic("t", schema=SCHEMA, key="id", partitions=4, segment_rows=1)
        assert topic.push({"id": 1, "name": "new"}).partition != 0
        topic.push_many([{"id": 3}, {"id": 3, "_deleted": True}])


def names(location):
    with jjq.open(location, maintenance=False) as store:
        topic = store.topic("t")
        assert (topic.key, topic.partitions, topic.config.sync, store.verify().problems) == (("id",), 4, "always", [])
        return {row["id"]: row["name"] for row in topic.read(latest_by_key=True).read_all().to_pylist()}


def assert_refused(release, location):
    results = json.loads(release.python("-c", PROGRAM, location))
    assert results == dict.fromkeys(results, "refused") | {"other topic": None}


@pytest.mark.parametrize("release", before(V0_3), ids=str)
@pytest.mark.rotated
def test_release_refuses_a_keyed_topic_in_a_directory(tmp_path, release):
    create(tmp_path)
    assert_refused(release, tmp_path)
    assert names(tmp_path) == {1: "new"}


@pytest.mark.exhaustive
@pytest.mark.parametrize("release", [*before(V0_3), None], ids=str)
def test_the_key_survives_a_rebuild_of_the_catalog_by_any_version(tmp_path, release):
    create(tmp_path)
    for file in tmp_path.glob("catalog*.db*"):
        file.unlink()
    if release is not None:
        command = [sys.executable, "-m", "jjq", "repair", "--store", str(tmp_path)]
        subprocess.run(command, env=release.environment(), check=False, capture_output=True)
        assert_refused(release, tmp_path)
    recovery.repair(tmp_path)
    assert_refused(V0_2, tmp_path)
    assert names(tmp_path) == {1: "new"}


@pytest.mark.exhaustive
def test_release_and_its_broker_refuse_a_keyed_topic_in_a_shared_store(shared):
    shared.sql("UPDATE store SET format = 1")  # as if the release had created it
    create(shared.url)
    assert_refused(V0_2, shared.url)
    with broker(shared.url, "--no-http", release=V0_2) as addresses, jjq.connect(addresses["flight"]) as client:
        for call in (lambda: client.topic("t"), lambda: client.create_topic("new", schema=SCHEMA, key="id")):
            with pytest.raises(jjq.InvalidArgument):
                call()
        assert client.topic("other").push(b"x").offset == 1
    assert names(shared.url) == {1: "new"}


@pytest.mark.parametrize("release", before(V0_3), ids=str)
@pytest.mark.rotated
def test_released_client_writes_correctly_or_not_at_all(tmp_path, release):
    create(tmp_path)
    with broker(tmp_path, "--no-http") as addresses:
        results = json.loads(release.python("-c", PROGRAM, addresses["flight"]))
    accepted = {"stage": None, "right key": None, "read": ["name", "_deleted"], "list": ["other", "t"]}
    assert results == dict.fromkeys(results, "refused") | accepted | {"other topic": None}
    assert names(tmp_path) == {1: "old", 2: "staged"}
    with jjq.open(tmp_path) as store:
        assert store.topic("t").read().read_all()["_deleted"].null_count == 0
