"""Shared format 2: its adoption and its fixture."""

import json

import pyarrow as pa
import pytest

import jjq
from jjq import migration
from tests.compat.harness import V0_2, V0_4, run_cli, since

pytestmark = pytest.mark.slow

BEFORE_PACKS = [each for each in since(V0_2) if each < V0_4]
IDS = pa.table({"id": range(100)})


def write(store, topic):
    with store.stage() as stage:
        stage.write(topic, IDS, key="id")
        store.commit(stage.finish())


def ids(topic):
    return sorted(topic.read().read_all()["id"].to_pylist())


def packs_in(bucket):
    return [key for key in bucket.sizes() if key.endswith(".pack")]


@pytest.mark.parametrize("release", BEFORE_PACKS, ids=str)
def test_only_the_command_adopts_packs(release, tmp_path, database, bucket):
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


def test_a_directory_is_not_upgraded(tmp_path):
    with pytest.raises(jjq.InvalidArgument):
        migration.upgrade(tmp_path)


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
