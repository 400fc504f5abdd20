"""Shared format 2: its adoption, its fixture, and released versions beside it."""

import json

import pyarrow as pa
import pytest

import jjq
from jjq import migration
from tests.compat.harness import V0_2, V0_3, V0_4, broker, run_cli, run_python, since

pytestmark = pytest.mark.slow

BEFORE_PACKS = [each for each in since(V0_2) if each < V0_4]
IDS = pa.table({"id": range(100)})
OPEN = "import jjq, sys\ntry: jjq.open(sys.argv[1])\nexcept jjq.StoreFormat as error: print(error)"
CLIENT = """
import sys, jjq, pyarrow as pa
store = jjq.connect(sys.argv[1])
store.see_cold_store()
topic = store.topic("t")
if sys.argv[2] == "write":
    with store.stage() as stage:
        stage.write(topic, pa.table({"id": range(100)}), key="id")
        store.commit([jjq.StagedFile.from_json(each.to_json()) for each in stage.finish()])
slices = [each for number, span in enumerate(topic.offsets()) for each in topic.plan(number, 0, span.end)]
print(sum(bool(each.cold_url) for each in slices), sum(sum(each["id"].to_pylist()) for each in store.read_slices(slices)))
"""


def write(store, topic):
    with store.stage() as stage:
        stage.write(topic, IDS, key="id")
        store.commit(stage.finish())


def ids(topic):
    return sorted(topic.read().read_all()["id"].to_pylist())


def packs_in(bucket):
    return [key for key in bucket.sizes() if key.endswith(".pack")]


@pytest.mark.parametrize("release", BEFORE_PACKS, ids=str)
@pytest.mark.rotated
def test_only_the_command_adopts_packs_and_then_releases_refuse(release, tmp_path, database, bucket):
    url = release.restore("shared_store", tmp_path, database, bucket)
    with jjq.open(url, maintenance=False) as store:
        topic = store.create_topic("t", partitions=4, schema=IDS.schema)
        write(store, topic)
        assert run_cli(["upgrade", "--store", url]).code == 2  # unconfirmed
        assert (packs_in(bucket), database.sql("SELECT format FROM jjq.store")) == ([], "1")
        for before in (1, 2):
            done = run_cli(["upgrade", "--store", url, "--yes", "--json"])
            assert json.loads(done.stdout) == {"previous_format": before, "format": 2}
        write(store, topic)
        assert len(packs_in(bucket)) == 1
        assert ids(topic) == sorted([*range(100)] * 2)
        assert store.verify().problems == []
    assert "format 2" in release.python("-c", OPEN, url)


def test_a_directory_is_not_upgraded(tmp_path):
    with pytest.raises(jjq.InvalidArgument):
        migration.upgrade(tmp_path)


@pytest.mark.exhaustive
def test_the_upgrade_waits_for_released_brokers_and_stops_released_writers(database, bucket):
    url = database.url
    V0_3.python("-c", "import jjq, sys; jjq.open(sys.argv[1], data=sys.argv[2]).close()", url, bucket.url)
    with broker(url, "--no-http", release=V0_3) as old, jjq.connect(old["flight"]) as client:
        with pytest.raises(jjq.InvalidArgument):
            migration.upgrade(url)
        assert client.create_topic("t").push(b"a").offset == 0
        database.sql("UPDATE jjq.store SET format = 2")
        with pytest.raises(jjq.StoreFormat):
            client.topic("t").push(b"b")


@pytest.mark.rotated
@pytest.mark.parametrize("release", BEFORE_PACKS, ids=str)
def test_released_clients_use_packs_through_a_broker(release, database, bucket):
    with jjq.open(database.url, data=bucket.url, maintenance=False) as store:
        store.create_topic("t", partitions=4, schema=IDS.schema)
    with broker(database.url, "--no-http") as addresses:
        for count in (1, 2):
            assert release.python("-c", CLIENT, addresses["flight"], "write") == f"0 {4950 * count}\n"
        assert len(packs_in(bucket)) == count
        assert run_python("-c", CLIENT, addresses["flight"], "read") == f"{4 * count} {4950 * count}\n"


@pytest.mark.parametrize("release", since(V0_4), ids=str)
def test_a_recorded_store_can_be_read_and_continued(release, tmp_path, database, bucket):
    with jjq.open(release.restore("packed_store", tmp_path, database, bucket), maintenance=False) as store:
        topic = store.topic("t")
        assert len(packs_in(bucket)) == 2
        before = ids(topic)
        assert (len(before), sorted(set(before))) == (170, list(range(100)))
        write(store, topic)
        store.set_cold_store(bucket.url, adopt=True)
        assert store.maintain(grace_us=0).errors == []
        assert len(packs_in(bucket)) == 2  # the one with a discarded part is gone
        assert ids(topic) == sorted([*before, *range(100)])
        report = store.verify()
        assert (report.problems, report.unknown) == ([], [])
