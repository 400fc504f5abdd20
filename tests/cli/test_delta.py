"""`jjq export --format delta`, and `jjq push` of a Delta table."""

import contextlib
import json
import random
import signal
import time

import pyarrow as pa
import pytest
from deltalake import write_deltalake

import jjq
from jjq.cli import main
from tests.support.brokers import serving
from tests.support.delta import assert_equal, copied, opened
from tests.support.tiers import by_tier

pytestmark = pytest.mark.embedded
EXPORT = ("export", "t", "lake", "--format", "delta")


@contextlib.contextmanager
def following(cli, *arguments):
    with cli.start(*arguments, "--follow", "--interval", "0.05", "--json") as process:
        try:
            yield process
        finally:
            process.kill()


def test_follower_stops_if_the_exception_for_sigterm_is_lost(tmp_path, monkeypatch):
    run_count = 0

    def follow_delta(store, topic, location, **_):
        nonlocal run_count
        for _ in range(3):
            run_count += 1
            with contextlib.suppress(KeyboardInterrupt):
                signal.getsignal(signal.SIGTERM)()
            yield store.export_delta(topic, location)

    with jjq.open(tmp_path / "store") as store:
        store.create_topic("t", schema={"id": int}).push({"id": 1})
    monkeypatch.setattr(jjq.Store, "follow_delta", follow_delta)
    options = ["--format", "delta", "--follow", "--store", str(tmp_path / "store")]
    old_handler = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    try:
        code = main(["export", "t", str(tmp_path / "lake"), *options])
    finally:
        signal.signal(signal.SIGTERM, old_handler)
    assert (code, run_count) == (0, 1)


@pytest.mark.slow
def test_export_loads_back_without_its_deleted_rows(cli):
    with cli.open() as store:
        store.create_topic("t", schema={"id": int, "city": str}).push_many([{"id": n, "city": "Oslo"} for n in (1, 2)])
        store.export_delta("t", cli.directory / "lake", partition_by="city")
        store.delete_rows("t", "id = 1")
        result = cli.json(*EXPORT, "--partition-by", "city")
        assert (result["action"], result["records"], result["version"]) == ("rewrite", 1, 2)
        cli.run("push", "back", "lake", "--create", said=True)
        assert store.topic("back").read().read_all().to_pylist() == [{"id": 2, "city": "Oslo"}]


@pytest.mark.slow
def test_export_without_a_schema_loads_back(cli):
    with cli.open() as store:
        store.create_topic("t").push(b"\xff", key="k", headers={"h": "1"})
        cli.run(*EXPORT)
        cli.run("push", "back", "lake", "--create", "--from-export", said=True)
        old, new = (store.topic(name).read(metadata=["_key", "_headers"]).read_all() for name in ("t", "back"))
        assert new == old


@pytest.mark.slow
def test_keyed_topic_keeps_the_newest_row_or_says_that_the_order_is_lost(cli):
    for balance in range(3):
        write_deltalake(cli.directory / "lake", pa.table({"id": [1], "balance": [balance]}), mode="append")
    with cli.open() as store:
        topic = store.create_topic("t", schema={"id": int, "balance": int}, key="id")
        cli.run("push", "t", "lake")
        assert topic.get(1)["balance"] == 2
    opened(cli.directory / "lake").optimize.compact()
    assert "--sequence-by" in cli.run("push", "t", "lake", said=True).stderr


@pytest.mark.slow
def test_export_to_a_bucket_loads_back_with_its_keys(cli, bucket):
    chance = random.Random(1)
    rows = [{"data": chance.randbytes(400_000), "city": "a b/%41"} for _ in range(4)]
    with cli.open() as store:
        store.create_topic("t", schema={"data": bytes, "city": str}).push_many(rows, keys=["k"] * 4)
        cli.error("push", "back", bucket.url, "--create")
        cli.run("export", "t", bucket.url, "--format", "delta", "--metadata", "key", "--partition-by", "city")
        cli.run("push", "back", bucket.url, "--create", "--rename", "_key=id", said=True)
        assert store.topic("back").read().read_all().to_pylist() == [row | {"id": b"k"} for row in rows]


def test_none_is_advised_only_where_it_is_accepted(cli):
    assert "none" not in cli.error(*EXPORT, "--follow", "--interval", "soon", code=2)
    assert "none" in cli.error("pop", "s", "--timeout", "soon", code=2)


def test_options_of_other_formats_are_refused(cli):
    assert "--where" in cli.error(*EXPORT, "--where", "id = 1", code=2)
    assert "--follow" in cli.error(*EXPORT, "--interval", "1", code=2)
    assert "--follow" in cli.error("export", "t", "t.csv", "--follow", code=2)


@pytest.mark.slow
def test_push_refuses_an_unknown_table_feature(cli):
    write_deltalake(cli.directory / "lake", pa.table({"id": [1]}))
    protocol = {"minReaderVersion": 3, "minWriterVersion": 7}
    protocol |= {"readerFeatures": ["variantType"], "writerFeatures": ["variantType"]}
    (cli.directory / f"lake/_delta_log/{1:020}.json").write_text(json.dumps({"protocol": protocol}))
    assert "variantType" in cli.error("push", "t", "lake", "--create")


@pytest.mark.exhaustive
def test_follower_outlasts_a_broker_restart_and_stops_on_sigterm(cli):
    with cli.open() as store, serving(cli.store) as broker:
        topic = store.create_topic("t", schema={"id": int})
        with following(cli, *EXPORT, "--broker", broker.flight) as follower:
            assert json.loads(follower.stdout.readline())["records"] == 0
            broker.kill()
            topic.push({"id": 1})
            with serving(cli.store, "--flight-port", str(broker.port)):
                result = json.loads(follower.stdout.readline())
                assert (result["records"], result["lag_records"], result["lag_seconds"]) == (1, 0, 0)
                follower.terminate()
                assert follower.wait() == 0
        assert_equal(store, cli.directory / "lake")


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("in_bucket", [False, True])
def test_killed_and_competing_followers_write_each_row_once(cli, request, in_bucket):
    lake = request.getfixturevalue("bucket").url if in_bucket else cli.directory / "lake"
    chance, pushed, command = random.Random(1), 0, ("export", "t", lake, "--format", "delta")
    with jjq.open(cli.store) as store:
        topic = store.create_topic("t", schema={"id": int})
        for _ in range(by_tier(default=2, full=6)):
            with following(cli, *command) as first, following(cli, *command) as second:
                for follower in (first, second):
                    assert follower.stdout.readline(), follower.stderr.read()
                for follower, by in (
                    (first, signal.SIGKILL),
                    (second, chance.choice([signal.SIGKILL, signal.SIGTERM])),
                ):
                    for _ in range(chance.randrange(20, 60)):
                        topic.push({"id": pushed})
                        pushed += 1
                        time.sleep(0.02)
                    follower.send_signal(by)
                    assert follower.wait() == (0 if by == signal.SIGTERM else -by), follower.stderr.read()
        store.export_delta("t", lake)
        assert_equal(store, lake)
    for version in range(opened(lake).version()):
        ids = sorted(copied(lake, version)["id"].to_pylist())
        assert ids == list(range(len(ids)))
