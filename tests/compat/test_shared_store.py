"""A shared store from a release keeps opening."""

import json

import pyarrow as pa
import pytest

import jjq
from tests.compat.cases import every_release_since, releases_since
from tests.compat.harness import V0_2, broker, run_python
from tests.compat.recordings import assert_compatible
from tests.support.shared import LARGE, values

pytestmark = pytest.mark.slow


@pytest.fixture(params=releases_since(V0_2))
def release(request):
    return request.param


@pytest.fixture
def recorded(release, tmp_path, database, bucket) -> str:
    return release.restore("shared_store", tmp_path, database, bucket)


@pytest.mark.parametrize("release", every_release_since(V0_2))
def test_a_recorded_store_can_be_read_and_continued(recorded):
    with jjq.open(recorded, read_only=True) as store:  # the upgrade is a write, so it ends a restored store's segments
        assert store.verify().ok
        assert [each.state for each in store.topic("plain").segments()] == ["sealed", "rolled", "rolled", "active"]
    with jjq.open(recorded, maintenance=False) as store:
        assert store.verify().ok
        plain, typed = store.topic("plain"), store.topic("typed")
        assert store.subscriber("reader").poll(10) == [
            ("plain", 0, n, 1_700_000_000_000_000 + n, b"k", [("h", b"v")], b"%d" % n) for n in range(1, 7)
        ]
        assert [each.record.offset for each in store.channel("plain", "workers").receive(10)] == [0, 2, 3, 4, 5, 6]
        assert typed.push_table(pa.table({"id": [1]}), writer_id="loader", batch_id=4).duplicate
        assert typed.read().read_all().to_pylist() == [{"id": 1, "name": None}, {"id": 2, "name": "two"}]
        assert store.topic("widened").read().read_all()["id"].to_pylist() == [1, 2**40]
        with store.open_object(store.create_subscriber("files").pop()) as file:
            assert file.read() == b"contents"
        assert [plain.push(value).offset for value in (b"7", LARGE)] == [7, 8]
        assert plain.offsets()[0].lineage > 0
        assert store.maintain().errors == store.verify().problems == []


def test_roles_keep_their_privileges_after_the_upgrade(recorded, database):
    writer, reader = f"{database.name}_app", f"{database.name}_analyst"
    database.sql(
        *(f"CREATE ROLE {role} LOGIN" for role in (writer, reader)),
        f"GRANT USAGE ON SCHEMA jjq TO {writer}, {reader}",
        f"GRANT SELECT ON ALL TABLES IN SCHEMA jjq TO {reader}",
        *(f"GRANT ALL ON ALL {kind} IN SCHEMA jjq TO {writer}" for kind in ("TABLES", "SEQUENCES")),
    )

    def sizes(store):
        return [(each["records"], each["bytes"], sum(each["segments"].values())) for each in store.stats()["topics"]]

    with jjq.open(recorded.replace("jjq@", f"{reader}@"), maintenance=False) as store:
        before = sizes(store)
        jjq.open(recorded, maintenance=False).close()
        assert store.context.storage.figures(None) is not None
        assert sizes(store) == before
        with pytest.raises(jjq.StoreError):
            store.topic("plain").push(b"7")
    with jjq.open(recorded.replace("jjq@", f"{writer}@"), maintenance=False) as store:
        store.alter_topic("plain", retention_segments=1)
        report = store.maintain()
        assert (report.errors, report.expired) == ([], 3)


@pytest.mark.sampled(1)
def test_a_recorded_token_keeps_its_rights(recorded, tmp_path):
    token = (tmp_path / "token").read_text()
    with broker(recorded, "--no-http") as addresses, jjq.connect(addresses["flight"], token=token) as store:
        assert values(store.topic("plain")) == [b"%d" % n for n in range(7)]
        with pytest.raises(jjq.Forbidden):
            store.topic("plain").push(b"new")


def test_commands_and_spark_options(tmp_path, database, bucket):
    found = json.loads(run_python("-m", "tests.compat.probes.shared", tmp_path, database.url, bucket.url))
    assert_compatible("shared", found)
