"""Packs, which shared format 2 added: their adoption and their fixture."""

import pyarrow as pa
import pytest

import jjq
from tests.compat.cases import releases_since
from tests.compat.harness import V0_2, V0_4, since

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
def test_first_write_adopts_packs(release, tmp_path, database, bucket):
    url = release.restore("shared_store", tmp_path, database, bucket)
    with jjq.open(url, maintenance=False) as store:
        topic = store.create_topic("t", partitions=4, schema=IDS.schema)
        write(store, topic)
        assert len(packs_in(bucket)) == 1
        assert ids(topic) == list(range(100))
        assert store.verify().problems == []


@pytest.mark.parametrize("release", releases_since(V0_4))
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
