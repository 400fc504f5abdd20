"""Stores and Spark checkpoints written by every release keep opening."""

import json
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from tests.compat.harness import (
    RELEASES,
    V0_3,
    V0_4,
    V0_5,
    V0_6,
    V0_7,
    V0_18,
    Release,
    broker,
    run_cli,
    run_python,
    since,
)
from tests.compat.probes import connector, http
from tests.compat.probes.store import observe
from tests.compat.recordings import assert_compatible
from tests.support.readers import close_stores
from tests.support.tiers import by_tier

LOG_VALUES = [b"\xff%d" % number for number in range(9)]


@pytest.fixture(params=RELEASES, ids=str)
def release(request: pytest.FixtureRequest) -> Release:
    return request.param


@pytest.fixture
def path(tmp_path: Path, release: Release) -> Path:
    return release.unpack("store", tmp_path) / "store"


def column(store: jjq.Store, topic: str, name: str) -> list:
    return store.topic(topic).read().read_all()[name].to_pylist()


@pytest.mark.slow
def test_store_opens_with_all_its_contents(tmp_path: Path, release: Release) -> None:
    found = observe(tmp_path, release)
    assert_compatible("store", found, release)
    assert found["problems"] == []
    assert {state for state, _, _ in found["segments of log"]} == {"sealed", "rolled", "active"}


@pytest.mark.slow
def test_store_opens_read_only(path: Path) -> None:
    with jjq.open(path, read_only=True) as store:
        assert column(store, "log", "value") == LOG_VALUES


@pytest.mark.slow
def test_store_accepts_writes_and_maintenance(path: Path, release: Release) -> None:
    assert json.loads((path / "jjq.json").read_text())["format"] == (1 if release < V0_18 else 3)
    with jjq.open(path, maintenance=False) as store:
        assert store.topic("log").push(b"new").offset == 9
        orders = store.topic("orders")
        table = pa.Table.from_pylist([{"number": number} for number in range(6)], orders.schema)
        assert orders.push_table(table, writer_id="loader", batch_id=7).duplicate
        assert not orders.push_table(table, writer_id="loader", batch_id=8).duplicate
        assert store.maintain(grace_us=0).errors == []
    with jjq.open(path, maintenance=False) as store:
        assert column(store, "log", "value") == [*LOG_VALUES, b"new"]
        assert sorted(column(store, "orders", "number")) == [*range(6), *range(2**60, 2**60 + 7)]
        assert len(store.list_objects()) == 1
        assert store.verify().problems == []


def test_catalog_can_be_rebuilt_from_released_files(path: Path) -> None:
    for file in path.glob("catalog.db*"):
        file.unlink()
    assert run_cli(["repair", "--store", str(path)]).code == 0
    with jjq.open(path, maintenance=False) as store:
        assert column(store, "log", "value") == LOG_VALUES
        assert sorted(column(store, "orders", "number")) == list(range(2**60, 2**60 + 7))


@pytest.mark.sampled(2)
@pytest.mark.slow
def test_released_token_keeps_its_rights(path: Path) -> None:
    token = path.with_name("token").read_text()
    with broker(path) as addresses, http.client_of(addresses) as client:
        with jjq.connect(addresses["flight"], token=token) as store:
            assert column(store, "log", "value") == LOG_VALUES
            with pytest.raises(jjq.Forbidden):
                store.topic("log").push(b"new")
        refused = client.get("/api/topics/log")
        assert (refused.status_code, refused.json()["code"]) == (401, "unauthorized")
        refused = client.get("/api/topics/orders", headers={"authorization": f"Bearer {token}"})
        assert (refused.status_code, refused.json()["code"]) == (403, "forbidden")
        assert client.post("/api/session", json={"token": token}).is_success
        assert client.get("/api/topics/log").status_code == 200


def numbers(directory: Path, topic: str) -> list[int]:
    with jjq.open(directory / "store", maintenance=False) as store:
        assert store.verify().problems == []
        return sorted(column(store, topic, "number"))


def test_reader_repeats_a_micro_batch_and_reads_on_from_released_offsets(tmp_path: Path, release: Release) -> None:
    logs = (release.unpack("checkpoint", tmp_path) / "checkpoint/offsets").glob("[0-9]")
    first_end, last_end = (json.loads(path.read_text().splitlines()[-1]) for path in sorted(logs))
    source = connector.source("subscribe=source startingOffsets=earliest", path=tmp_path / "store")
    try:
        reader = source.streamReader(source.schema())
        assert connector.rows(reader, reader.partitions(first_end, last_end)) == [{"number": n} for n in range(4, 8)]
        end, new_rows = connector.micro_batch(reader, last_end)
        assert new_rows == [{"number": 8}, {"number": 9}]
        assert end["topics"]["source"] == last_end["topics"]["source"] | {"0": [5, 0], "1": [5, 0]}
        assert connector.micro_batch(reader, end) == (end, [])
    finally:
        close_stores()


@pytest.mark.spark
@pytest.mark.usefixtures("tuned_spark")
def test_query_resumes_from_released_checkpoint_exactly_once(tmp_path: Path) -> None:
    jobs = {}  # One Spark session serves all releases.
    for state in by_tier(default=["crashed"], full=["crashed", "stopped"]):
        found = {each.unpack("checkpoint", tmp_path / f"{state}-{each}"): "sink" for each in RELEASES}
        for release in since(V0_4):
            found[release.unpack("catalog_checkpoint", tmp_path / f"{state}-catalog-{release}")] = "catalog"
        for release in since(V0_7):
            found[release.unpack("spark_4_0_checkpoint", tmp_path / f"{state}-4.0-{release}")] = "catalog"
        for release in by_tier(default=[], full=since(V0_5)):
            found[release.unpack("txn_checkpoint", tmp_path / f"{state}-txn-{release}")] = "txn"
        for release in by_tier(default=[], full=since(V0_3)):
            found[release.unpack("batches_checkpoints", tmp_path / f"{state}-batches-{release}") / "stopped"] = (
                "write_batches"
            )
        for directory in found:
            assert numbers(directory, "sink") == list(range(8))
            if state == "crashed":  # Without this entry, Spark repeats a micro-batch that has been written.
                (directory / "checkpoint/commits/1").unlink()
        jobs |= found
    for release in since(V0_3):
        interrupted = release.unpack("batches_checkpoints", tmp_path / f"batches-{release}") / "interrupted"
        assert (numbers(interrupted, "sink"), numbers(interrupted, "copy")) == ([0, 1, 2, 3, 4, 6], list(range(8)))
        jobs[interrupted] = "write_batches"
    run_python("-m", "tests.compat.probes.query", *(f"{job}={directory}" for directory, job in jobs.items()))
    for directory, job in jobs.items():
        for topic in ("sink", "copy") if job == "write_batches" else ("sink",):
            assert numbers(directory, topic) == list(range(10)), (directory, topic)


@pytest.mark.spark
@pytest.mark.usefixtures("tuned_spark")
@pytest.mark.sampled(1)
@pytest.mark.parametrize("release", since(V0_6), ids=str)
def test_ordered_replay_and_feed_resume_from_released_checkpoints(tmp_path: Path, release: Release) -> None:
    replay, feed = (release.unpack(f"{name}_checkpoint", tmp_path / name) for name in ("ordered", "feed"))
    assert 0 < len(numbers(replay, "sink")) < 12
    (feed / "checkpoint/commits/1").unlink()
    run_python("-m", "tests.compat.probes.query", f"replay={replay}", f"feed={feed}")
    with jjq.open(replay / "store", maintenance=False) as store:
        copied = sorted(zip(column(store, "sink", "batch"), column(store, "sink", "number"), strict=True))
    assert [number for _, number in copied] == list(range(20))
    assert copied[-1][0] > 3
    with jjq.open(feed / "store", maintenance=False) as store:
        changes = list(zip(column(store, "sink", "change"), column(store, "sink", "number"), strict=True))
    assert changes == [
        *(("insert", number) for number in range(5)),
        *(("update_preimage", 1), ("update_postimage", 10), ("update_preimage", 10), ("update_postimage", 11)),
        ("delete", 2),
    ]
