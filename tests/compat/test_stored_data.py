"""Stores and Spark checkpoints written by every release keep opening."""

import json
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from tests.compat.cases import every_release_since, releases_since
from tests.compat.harness import (
    V0_1,
    V0_3,
    V0_4,
    V0_5,
    V0_6,
    V0_7,
    V0_18,
    Release,
    broker,
    run_cli,
)
from tests.compat.probes import connector, http
from tests.compat.probes.store import observe
from tests.compat.recordings import assert_compatible
from tests.compat.spark_process import SparkProcess
from tests.support.readers import close_stores

every_release = pytest.mark.parametrize("release", every_release_since(V0_1))
LOG_VALUES = [b"\xff%d" % number for number in range(9)]


@pytest.fixture(params=releases_since(V0_1))
def release(request: pytest.FixtureRequest) -> Release:
    return request.param


@pytest.fixture
def path(tmp_path: Path, release: Release) -> Path:
    return release.unpack("store", tmp_path) / "store"


def column(store: jjq.Store, topic: str, name: str) -> list:
    return store.topic(topic).read().read_all()[name].to_pylist()


@every_release
def test_store_opens_with_all_its_contents(tmp_path: Path, release: Release) -> None:
    found = observe(tmp_path, release)
    assert_compatible("store", found, release)
    assert found["problems"] == []
    assert {state for state, _, _ in found["segments of log"]} == {"sealed", "rolled", "active"}


def test_store_opens_read_only(path: Path) -> None:
    with jjq.open(path, read_only=True) as store:
        assert column(store, "log", "value") == LOG_VALUES


@every_release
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


@every_release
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


def assert_resumes_exactly_once(spark: SparkProcess, job: str, directory: Path, state: str) -> None:
    assert numbers(directory, "sink") == list(range(8))
    if state == "crashed":  # Without this entry, Spark repeats a micro-batch that has been written.
        (directory / "checkpoint/commits/1").unlink()
    spark.run(job, directory)
    assert numbers(directory, "sink") == list(range(10))


@pytest.fixture(params=["crashed", pytest.param("stopped", marks=pytest.mark.exhaustive)])
def state(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.mark.spark
@pytest.mark.parametrize("kind", ["plain_spark", "registered_spark"])
def test_sink_resumes_exactly_once(request, kind: str, tmp_path: Path, release: Release, state: str) -> None:
    assert_resumes_exactly_once(request.getfixturevalue(kind), "sink", release.unpack("checkpoint", tmp_path), state)


@pytest.mark.spark
@pytest.mark.parametrize("release", releases_since(V0_4))
def test_catalog_s_stream_resumes_exactly_once(registered_spark, tmp_path: Path, release: Release, state: str) -> None:
    assert_resumes_exactly_once(registered_spark, "catalog", release.unpack("catalog_checkpoint", tmp_path), state)


@pytest.mark.spark
@pytest.mark.parametrize("release", releases_since(V0_7))
def test_stream_of_spark_4_0_resumes_exactly_once(
    registered_spark, tmp_path: Path, release: Release, state: str
) -> None:
    assert_resumes_exactly_once(registered_spark, "catalog", release.unpack("spark_4_0_checkpoint", tmp_path), state)


@pytest.mark.spark
@pytest.mark.parametrize("release", releases_since(V0_5))
def test_txn_app_id_resumes_exactly_once(registered_spark, tmp_path: Path, release: Release, state: str) -> None:
    assert_resumes_exactly_once(registered_spark, "txn", release.unpack("txn_checkpoint", tmp_path), state)


@pytest.mark.spark
@pytest.mark.exhaustive
@pytest.mark.parametrize("release", releases_since(V0_3))
def test_write_batches_resumes_exactly_once(plain_spark, tmp_path: Path, release: Release, state: str) -> None:
    directory = release.unpack("batches_checkpoints", tmp_path) / "stopped"
    assert_resumes_exactly_once(plain_spark, "write_batches", directory, state)
    assert numbers(directory, "copy") == list(range(10))


@pytest.mark.spark
@pytest.mark.parametrize("release", releases_since(V0_3))
def test_write_batches_completes_an_interrupted_micro_batch(registered_spark, tmp_path: Path, release: Release) -> None:
    directory = release.unpack("batches_checkpoints", tmp_path) / "interrupted"
    assert (numbers(directory, "sink"), numbers(directory, "copy")) == ([0, 1, 2, 3, 4, 6], list(range(8)))
    registered_spark.run("write_batches", directory)
    assert numbers(directory, "sink") == numbers(directory, "copy") == list(range(10))


@pytest.mark.spark
@pytest.mark.parametrize("release", releases_since(V0_6))
def test_ordered_replay_resumes_in_its_backlog(plain_spark, tmp_path: Path, release: Release) -> None:
    replay = release.unpack("ordered_checkpoint", tmp_path)
    assert 0 < len(numbers(replay, "sink")) < 12
    plain_spark.run("replay", replay)
    with jjq.open(replay / "store", maintenance=False) as store:
        copied = sorted(zip(column(store, "sink", "batch"), column(store, "sink", "number"), strict=True))
    assert [number for _, number in copied] == list(range(20))
    assert copied[-1][0] > 3


@pytest.mark.spark
@pytest.mark.parametrize("release", releases_since(V0_6))
def test_feed_resumes_exactly_once(plain_spark, tmp_path: Path, release: Release) -> None:
    feed = release.unpack("feed_checkpoint", tmp_path)
    (feed / "checkpoint/commits/1").unlink()
    plain_spark.run("feed", feed)
    with jjq.open(feed / "store", maintenance=False) as store:
        changes = list(zip(column(store, "sink", "change"), column(store, "sink", "number"), strict=True))
    assert changes == [
        *(("insert", number) for number in range(5)),
        *(("update_preimage", 1), ("update_postimage", 10), ("update_preimage", 10), ("update_postimage", 11)),
        ("delete", 2),
    ]
