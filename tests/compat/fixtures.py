"""Writes the fixtures of stores. Only the recorder runs this module, with a release imported."""

import io
import json
import time
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path

import pyarrow as pa

import jjq
from tests.compat import (
    added_key_fixture,
    aliased_fixture,
    bitmap_fixture,
    continued_fixture,
    corrected_feed_fixture,
    corrected_fixture,
    counted_fixture,
    feed_fixture,
    json_fixture,
    kept_fixture,
    lake_fixture,
    mirrored_fixture,
    reloaded_fixture,
    revived_fixture,
    table_fixture,
    versioned_fixture,
)
from tests.compat.harness import Release, run_cli
from tests.compat.packing import backed_up, pack
from tests.support.dated_rows import create_backdated

START_US = 1_700_000_000_000_000
SCHEMA = pa.schema(
    {
        "number": pa.int64(),
        "city": pa.string(),
        "price": pa.decimal128(10, 2),
        "day": pa.date32(),
        "seen": pa.timestamp("us", "UTC"),
        "tags": pa.list_(pa.string()),
    }
)


def order(number: int) -> dict:
    return {
        "number": 2**60 + number,
        "city": ("Zürich", "東京", "Lima", "Oslo")[number % 4],
        "price": Decimal(number) / 4,
        "day": date(2020, 1, 1 + number),
        "seen": datetime(2020, 1, 1, number, tzinfo=UTC),
        "tags": ["a", "b"][: number % 3] or None,
    }


def write_store(directory: Path, release: Release) -> None:
    path = directory / "store"
    with jjq.open(path, maintenance=True) as store:
        while not store.stats()["maintenance"]:  # Background maintenance leaves a report in the catalog.
            time.sleep(0.5)
    with jjq.open(path, maintenance=False) as store:
        orders = store.create_topic("orders", partitions=2, schema=SCHEMA, compression="zstd")
        table = pa.Table.from_pylist([order(number) for number in range(6)], SCHEMA)
        orders.push_table(table, key="city", writer_id="loader", batch_id=7)
        orders = store.alter_topic("orders", add_columns=pa.schema({"note": pa.string()}))
        orders.push(order(6) | {"note": "added column"}, partition=1)

        log = store.create_topic("log", segment_rows=2, timestamps="producer")
        for number in range(9):
            log.push(b"\xff%d" % number, key=f"k{number}", headers={"h": b"v"}, timestamp=START_US + number)
            if number == 4:
                store.maintain(grace_us=0)
        store.create_topic("files").push_file(io.BytesIO(b"object " * 100), b"label")
        store.create_topic("paused").pause()
        store.create_subscriber("log", "reader", start=2).pop()

        channel = store.channel("log", "workers", create=True, max_attempts=5, clock=lambda: START_US)
        deliveries = channel.receive(4)
        deliveries[0].ack()
        deliveries[2].ack()
        deliveries[3].requeue()

        created = run_cli(["token", "create", "viewer", "--read", "log", "--store", str(path), "--json"])
        (directory / "token").write_text(json.loads(created.stdout)["token"])
        pack(release, "store", directory)  # Before closing, which would release the lease on offset 1.


def write_corrected_feed_store(directory: Path, release: Release) -> None:
    corrected_feed_fixture.fill(str(directory / "store"), directory)
    pack(release, "corrected_feed_store", directory)


def write_corrected_feed_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        corrected_feed_fixture.fill(url, directory)
    pack(release, "corrected_feed_shared_store", directory)


def write_aliased_store(directory: Path, release: Release) -> None:
    aliased_fixture.fill(str(directory / "store"), cold_store=directory / "bucket")
    assert len(list(directory.glob("bucket/*/manifests/*.json"))) == 2
    pack(release, "aliased_store", directory, names_itself=True)


def write_aliased_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        aliased_fixture.fill(url)
    pack(release, "aliased_shared_store", directory)


def write_bitmap_store(directory: Path, release: Release) -> None:
    bitmap_fixture.fill(str(directory / "store"))
    pack(release, "bitmap_store", directory)


def write_erasure_store(directory: Path, release: Release) -> None:
    from tests.compat.erasure_fixture import fill

    fill(str(directory / "store"))
    pack(release, "erasure_store", directory)


def write_erasure_shared_store(directory: Path, release: Release) -> None:
    from tests.compat.erasure_fixture import fill

    with backed_up(directory) as url:
        fill(url)
    pack(release, "erasure_shared_store", directory)


def write_added_key_store(directory: Path, release: Release) -> None:
    added_key_fixture.fill(str(directory / "store"))
    pack(release, "added_key_store", directory)


def write_added_key_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        added_key_fixture.fill(url)
    pack(release, "added_key_shared_store", directory)


def write_counted_store(directory: Path, release: Release) -> None:
    counted_fixture.fill(str(directory / "store"), directory)
    pack(release, "counted_store", directory)


def write_counted_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        counted_fixture.fill(url, directory)
    pack(release, "counted_shared_store", directory)


def write_backdated_store(directory: Path, release: Release) -> None:
    with jjq.open(directory / "store", maintenance=False) as store:
        create_backdated(store)
    pack(release, "backdated_store", directory)


def write_backdated_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url, jjq.open(url, maintenance=False) as store:
        create_backdated(store)
    pack(release, "backdated_shared_store", directory)


def write_json_store(directory: Path, release: Release) -> None:
    json_fixture.fill(str(directory / "store"), release)
    pack(release, "json_store", directory)


def write_json_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        json_fixture.fill(url, release)
    pack(release, "json_shared_store", directory)


def write_revived_store(directory: Path, release: Release) -> None:
    revived_fixture.fill(str(directory / "store"))
    pack(release, "revived_store", directory)


def write_revived_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        revived_fixture.fill(url)
    pack(release, "revived_shared_store", directory)


def write_feed_store(directory: Path, release: Release) -> None:
    feed_fixture.fill(str(directory / "store"), directory, release)
    pack(release, "feed_store", directory)


def write_feed_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        feed_fixture.fill(url, directory, release)
    pack(release, "feed_shared_store", directory)


def write_lake_store(directory: Path, release: Release) -> None:
    lake_fixture.fill(str(directory / "store"), directory)
    pack(release, "lake_store", directory, names_itself=True)


def write_lake_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        lake_fixture.fill(url, directory)
    pack(release, "lake_shared_store", directory, names_itself=True)


def write_mirrored_store(directory: Path, release: Release) -> None:
    mirrored_fixture.fill(str(directory / "store"))
    pack(release, "mirrored_store", directory)


def write_mirrored_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        mirrored_fixture.fill(url)
    pack(release, "mirrored_shared_store", directory)


def write_reloaded_store(directory: Path, release: Release) -> None:
    reloaded_fixture.fill(str(directory / "store"), directory)
    pack(release, "reloaded_store", directory)


def write_reloaded_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        reloaded_fixture.fill(url, directory)
    pack(release, "reloaded_shared_store", directory)


def write_versioned_store(directory: Path, release: Release) -> None:
    versioned_fixture.fill(str(directory / "store"), directory)
    pack(release, "versioned_store", directory)


def write_versioned_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        versioned_fixture.fill(url, directory)
    pack(release, "versioned_shared_store", directory)


def write_kept_store(directory: Path, release: Release) -> None:
    kept_fixture.fill(str(directory / "store"), directory)
    pack(release, "kept_store", directory)


def write_kept_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        kept_fixture.fill(url, directory)
    pack(release, "kept_shared_store", directory)


def write_continued_store(directory: Path, release: Release) -> None:
    continued_fixture.fill(str(directory / "store"), directory)
    pack(release, "continued_store", directory)


def write_continued_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        continued_fixture.fill(url, directory)
    pack(release, "continued_shared_store", directory)


def write_transaction_store(directory: Path, release: Release) -> None:
    from tests.compat.transaction_fixture import fill

    fill(str(directory / "store"), directory)
    pack(release, "transaction_store", directory)


def write_transaction_shared_store(directory: Path, release: Release) -> None:
    from tests.compat.transaction_fixture import fill

    with backed_up(directory) as url:
        fill(url, directory)
    pack(release, "transaction_shared_store", directory)


def write_owned_transaction_store(directory: Path, release: Release) -> None:
    from tests.compat.transaction_fixture import fill_with_tokens

    fill_with_tokens(directory / "store", directory)
    pack(release, "owned_transaction_store", directory)


def write_cold_store(directory: Path, release: Release) -> None:
    """Offsets 0 to 29 of `t` and the large object are only in the bucket. Offsets 30 to 34 are only local."""
    with jjq.open(directory / "store", maintenance=False) as store:
        store.set_cold_store(directory / "bucket")
        topic = store.create_topic("t", segment_bytes=4096, segment_rows=10, local_retention_bytes=0)
        files = store.create_topic("files", compression="zstd", segment_rows=1, local_retention_bytes=0)
        files.push_file(b"large")
        files.push(b"closes the segment")
        for start, end in ((0, 10), (10, 20), (20, 30), (30, 35)):
            topic.push_many([(b"%d" % number).ljust(200, b".") for number in range(start, end)])
        store.maintain(grace_us=0)
        assert [each.local for each in topic.segments()] == [False, False, False, True]
    pack(release, "cold_store", directory, names_itself=True)


def write_widened_topic(directory: Path, release: Release) -> None:
    """Has files of both schemas, before and after two columns were widened and a struct gained a field."""
    narrow = pa.schema({"id": pa.int32(), "x": pa.float32(), "point": pa.struct({"a": pa.int64()})})
    with jjq.open(directory / "store", maintenance=False) as store:
        topic = store.create_topic("t", partitions=4, schema=narrow)
        topic.push_table(
            pa.Table.from_pylist([{"id": n, "x": 0.5, "point": {"a": n}} for n in range(8)], narrow), key="id"
        )
        topic.push({"id": 8, "x": 0.25}, partition=0)
        topic.push_table(
            pa.table({"id": [2**40], "x": [0.1], "point": [{"a": 1, "b": "new"}]}), key="id", merge_schema=True
        )
        topic.push({"id": 2**41, "x": 0.2}, partition=0)
    pack(release, "widened_topic", directory)


def write_keyed_store(directory: Path, release: Release) -> None:
    from tests.compat.keyed_fixture import fill  # The first releases have no Kafka port.

    fill(str(directory / "store"))
    pack(release, "keyed_store", directory)


def write_keyed_shared_store(directory: Path, release: Release) -> None:
    from tests.compat.keyed_fixture import fill

    with backed_up(directory) as url:
        fill(url)
    pack(release, "keyed_shared_store", directory)


def write_table_store(directory: Path, release: Release) -> None:
    table_fixture.fill(str(directory / "store"), directory)
    pack(release, "table_store", directory)


def write_table_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        table_fixture.fill(url, directory)
    pack(release, "table_shared_store", directory)


def write_corrected_store(directory: Path, release: Release) -> None:
    corrected_fixture.fill(str(directory / "store"))
    pack(release, "corrected_store", directory)


def write_corrected_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        corrected_fixture.fill(url)
    pack(release, "corrected_shared_store", directory)


def write_backups(directory: Path, release: Release) -> None:
    """A `store`, its `backup`, and two stores restored from that: `restored` has been written to, and `unused` has not."""
    from jjq.recovery import backup

    with jjq.open(directory / "store", maintenance=False) as store:
        store.create_topic("expiring", retention="1 ms").push(b"expired")
        log = store.create_topic("log")
        log.push(b"first")
        backup(store, directory / "backup")
        log.push_file(b"content", b"second")
        store.create_subscriber("log", "reader").pop()
        backup(store, directory / "backup")
        log.push(b"after the backup")
    for name in ("restored", "unused"):
        backup(directory / "backup", directory / name)
    with jjq.open(directory / "restored", maintenance=False) as store:
        store.topic("log").push(b"after the restore")
    pack(release, "backups", directory)


def write_shared_store(directory: Path, release: Release) -> None:
    with backed_up(directory) as url:
        with jjq.open(url, maintenance=False) as store:
            fill_shared_store(store)
        created = run_cli(["token", "create", "viewer", "--read", "plain", "--store", url, "--json"])
        (directory / "token").write_text(json.loads(created.stdout)["token"])
    pack(release, "shared_store", directory)


def write_packed_store(directory: Path, release: Release) -> None:
    """Shared format 2. The IDs 0 to 99 are in two packs, and one part of the second was discarded."""
    with backed_up(directory) as url, jjq.open(url, maintenance=False) as store:
        topic = store.create_topic("t", partitions=4, schema={"id": int})
        for discarded in (0, 1):
            with store.stage() as stage:
                stage.write(topic, pa.table({"id": range(100)}), key="id")
                files = stage.finish()
            store.discard(files[:discarded])
            store.commit(files[discarded:])
    pack(release, "packed_store", directory)


def fill_shared_store(store: jjq.Store) -> None:
    plain = store.create_topic("plain", segment_rows=2, timestamps="producer")
    for n in range(7):  # leaves sealed, rolled and active segments
        plain.push(b"%d" % n, key=b"k", headers={"h": b"v"}, timestamp=START_US + n)
        if n == 3:
            store.maintain()
    store.create_subscriber("plain", "reader").pop()
    store.channel("plain", "workers", create=True).receive(3)[1].ack()
    typed = store.create_topic("typed", schema=pa.schema({"id": pa.int64()}), compression="zstd")
    typed.push_table(pa.table({"id": [1]}), writer_id="loader", batch_id=4)
    store.alter_topic("typed", add_columns=pa.schema({"name": pa.string()})).push({"id": 2, "name": "two"})
    widened = store.create_topic("widened", schema=pa.schema({"id": pa.int32()}))
    widened.push({"id": 1})
    widened.push_table(pa.table({"id": [2**40]}), merge_schema=True)
    store.create_topic("files").push_file(io.BytesIO(b"contents"))
