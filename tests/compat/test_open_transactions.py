"""The Kafka transactions that were open in a release's store can be continued, committed and aborted."""

import json

import pytest

from jjq.server.kafka.codes import Code
from tests.compat.cases import releases_since
from tests.compat.harness import V0_10, V0_18
from tests.compat.keyed_fixture import serving
from tests.compat.transaction_fixture import LARGE, resumed
from tests.support.kafka_transactions import Transactor, settled, stable_offset
from tests.support.stores import assert_intact

since_0_10 = pytest.mark.parametrize("release", releases_since(V0_10))
FENCED = (Code.PRODUCER_FENCED, Code.INVALID_PRODUCER_EPOCH)


@pytest.fixture
def broker(release, tmp_path):
    location = release.unpack("transaction_store", tmp_path) / "store"
    with serving(str(location)) as broker:
        yield broker
    assert_intact(location)


@since_0_10
def test_open_transactions_continue_and_commit(broker, tmp_path):
    wire = broker.wire()
    job, bulk, slow = (resumed(wire, name, tmp_path) for name in ("job", "bulk", "slow"))
    assert broker.values("out") == [b"committed"]
    assert (stable_offset(wire, "group", "in")[0], wire.committed("group", "in")) == (Code.UNSTABLE_OFFSET_COMMIT, 1)
    assert job.produce("out", [b"first", b"second"], sequence=1)[0] == 0  # a retry, which adds nothing
    job.write("out", [b"third"])
    assert settled(job.commit) == settled(bulk.commit) == 0
    assert settled(slow.commit) in FENCED
    assert broker.values("out") == [b"committed", b"first", b"second", b"third", *LARGE]
    assert stable_offset(wire, "group", "in") == (0, 3)


@since_0_10
def test_open_transactions_are_aborted_by_a_successor_or_an_operator(broker, tmp_path):
    wire = broker.wire()
    successor = Transactor.started(wire, "job")
    assert broker.store.abort_transaction("bulk")
    for name in ("job", "bulk"):
        assert settled(resumed(wire, name, tmp_path).commit) in FENCED
    successor.write("out", [b"new"])
    assert successor.commit() == 0
    assert (broker.values("out"), stable_offset(wire, "group", "in")) == ([b"committed", b"new"], (0, 1))


@since_0_10
@pytest.mark.slow
def test_restored_database_commits_only_the_transaction_without_offsets(release, tmp_path, database, bucket):
    location = release.restore("transaction_shared_store", tmp_path, database, bucket)
    with serving(location) as broker:
        wire = broker.wire()
        job, bulk = (resumed(wire, name, tmp_path) for name in ("job", "bulk"))
        assert [settled(bulk.commit), settled(bulk.commit)] == [Code.UNKNOWN_SERVER_ERROR, 0]  # as Flink repeats it
        assert settled(job.commit) in FENCED
        assert (broker.values("out"), stable_offset(wire, "group", "in")) == ([b"committed", *LARGE], (0, 1))
    assert_intact(location)


@pytest.mark.parametrize("release", releases_since(V0_18))
def test_transaction_without_records_stays_with_the_topics_of_its_token(release, tmp_path):
    location = release.unpack("owned_transaction_store", tmp_path) / "store"
    with serving(str(location)) as broker:
        wires = {}
        for name, secret in json.loads((tmp_path / "secrets.json").read_text()).items():
            wires[name] = broker.wire()
            assert wires[name].log_in(secret) == 0
        for name in ("stranger", "blind"):  # One writes to other topics, and one cannot read the offset's topic.
            assert resumed(wires[name], "job", tmp_path).commit() == Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        assert settled(resumed(wires["owner"], "job", tmp_path).commit) == 0
        assert stable_offset(wires["owner"], "group", "in") == (0, 1)
    assert_intact(location)
