"""Writes the fixtures that have Spark's checkpoints. Only the recorder runs this module, with a release imported."""

import json
import os
import sys
from pathlib import Path
from unittest import mock

import pyarrow as pa

import jjq
from tests.compat.fixtures import order
from tests.compat.harness import Release, run_cli
from tests.compat.packing import pack
from tests.compat.spark_process import call_in_new_spark, spark_process


def run_job(job: str, directory: Path) -> None:
    """Each job gets a new JVM, because an earlier one may have registered the adapter."""
    with spark_process() as spark:
        spark.run(job, directory)


def copy_numbers(directory: Path, job: str) -> None:
    """Numbers 0 to 7 are copied in two micro-batches. Numbers 8 and 9 arrive after the query has stopped."""
    with jjq.open(directory / "store", maintenance=False) as store:
        source = store.create_topic("source", partitions=2, schema=pa.schema({"number": pa.int64()}))
        for number in range(10):
            if number == 8:
                run_job(job, directory)
            source.push({"number": number}, partition=number % 2)


def write_checkpoint(directory: Path, release: Release) -> None:
    copy_numbers(directory, "sink")
    pack(release, "checkpoint", directory)


def write_catalog_checkpoint(directory: Path, release: Release) -> None:
    copy_numbers(directory, "catalog")
    pack(release, "catalog_checkpoint", directory)


def write_spark_4_0_checkpoint(directory: Path, release: Release) -> None:
    """A catalog's stream, whose limits come from the Java adapter before Spark 4.2."""
    from tests.support.installs import java_environment, pyspark

    old_spark = str(pyspark("4.0.0"))
    python_path = f"{os.environ['PYTHONPATH']}{os.pathsep}{old_spark}"
    with (
        mock.patch.dict(os.environ, java_environment("4.0.0"), PYTHONPATH=python_path),
        mock.patch.object(sys, "path", [old_spark, *sys.path]),  # A spawned process takes its parent's path.
    ):
        assert call_in_new_spark("builtins:getattr", "version") == "4.0.0"
        copy_numbers(directory, "catalog")
    pack(release, "spark_4_0_checkpoint", directory)


def write_txn_checkpoint(directory: Path, release: Release) -> None:
    copy_numbers(directory, "txn")
    pack(release, "txn_checkpoint", directory)


def write_batches_checkpoints(directory: Path, release: Release) -> None:
    """Two queries that use `write_batches`. One has stopped, and one failed before the last write of micro-batch 1."""
    copy_numbers(directory / "stopped", "write_batches")
    copy_numbers(directory / "interrupted", "interrupted")
    pack(release, "batches_checkpoints", directory)


def write_ordered_checkpoint(directory: Path, release: Release) -> None:
    """The numbers 0 to 19 are stored newest first. Their replay in order of time failed in its third micro-batch."""
    rows = pa.Table.from_pylist([{"number": n, "seen": order(n)["seen"]} for n in reversed(range(20))])
    with jjq.open(directory / "store", maintenance=False) as store:
        store.create_topic("source", partitions=2, schema=rows.schema).push_table(rows, key="number")
    run_job("interrupted_replay", directory)
    pack(release, "ordered_checkpoint", directory)


def write_feed_checkpoint(directory: Path, release: Release) -> None:
    """A query has copied the feed of five inserts and an update. Another update and a delete came after it stopped."""
    with jjq.open(directory / "store", maintenance=False) as store:
        source = store.create_topic("source", schema={"id": int, "number": int}, key="id")
        source.push_many([*({"id": n, "number": n} for n in range(5)), {"id": 1, "number": 10}])
        run_job("feed", directory)
        source.push({"id": 1, "number": 11})
        source.delete(2)
    pack(release, "feed_checkpoint", directory)


def write_commits_checkpoint(directory: Path, release: Release) -> None:
    """A query has copied the versions 2 and 3 of a feed. A push and a delete came after it stopped."""
    with jjq.open(directory / "store", maintenance=False) as store:
        source = store.create_topic("source", schema={"number": int}, key="number", partitions=2)
        source.push_many([{"number": n} for n in range(3)])
        store.delete_rows("source", "number = 0")
        source.push({"number": 3})
        run_job("commits", directory)
        source.push({"number": 4})
        store.delete_rows("source", "number = 1")
    pack(release, "commits_checkpoint", directory)


def write_resumed_checkpoint(directory: Path, release: Release) -> None:
    """A writer copied the numbers 0 to 5, lost its checkpoint, and resumed with 6 and 7. Then 8 to 10 arrived.

    The multiples of three became dead letters. The first query's checkpoint is in `fenced_checkpoint`.
    """
    with jjq.open(directory / "store", maintenance=False) as store:
        source = store.create_topic("source", schema={"number": int}, partitions=2)
        for number in range(11):
            if number == 8:
                (directory / "checkpoint").rename(directory / "fenced_checkpoint")
            if number in (6, 8):
                run_job("resumable", directory)
            source.push({"number": number}, partition=number % 2)
    pack(release, "resumed_checkpoint", directory)


def write_rewound_checkpoint(directory: Path, release: Release) -> None:
    """A writer copied the numbers 0 to 7 in two micro-batches. A restore and a rewind undid the second one.

    The multiples of three became dead letters. The query's checkpoint is in `fenced_checkpoint`, and 8 and 9 are unread.
    """
    copy_numbers(directory, "resumable")
    (directory / "checkpoint").rename(directory / "fenced_checkpoint")
    location = str(directory / "store")
    with jjq.open(location, maintenance=False) as store:
        first_version = min(version.version for version in store.topic("sink").versions() if version.writer)
        store.restore_topic("sink", version=first_version)
    result = run_cli(["writer", "rewind", "copy", "--version", str(first_version), "--store", location])
    assert result.code == 0, result.stderr
    pack(release, "rewound_checkpoint", directory)


def write_partitioned_checkpoint(directory: Path, release: Release) -> None:
    """The numbers 0 to 7, two for each day, are in a table with `days(ts)` and in one that a stream has partitioned."""
    copy_numbers(directory, "partitioned")
    pack(release, "partitioned_checkpoint", directory)


def write_partition_by_checkpoints(directory: Path, release: Release) -> None:
    """Three `format("jjq")` streams have copied the numbers 0 to 7, two for each day.

    After `register`, `by_day` ran with `partitionBy`, and `unpartitioned` without. `unregistered` ran with `partitionBy`
    but without `register`, so the partitioning of its table is unknown.
    """
    for job in ("by_day", "unpartitioned", "unregistered"):
        copy_numbers(directory / job, job)
    pack(release, "partition_by_checkpoints", directory)


def write_further_column_checkpoint(directory: Path, release: Release) -> None:
    """A stream with `partitionBy("day", "ts")` has copied the numbers 0 to 7 to a table that declares only `day`."""
    copy_numbers(directory, "further_column")
    pack(release, "further_column_checkpoint", directory)


def write_failed_start_checkpoints(directory: Path, release: Release) -> None:
    """Two queries failed in their first micro-batch, when the source had the numbers 0 to 7. Then 8 and 9 arrived.

    `earliest` began at the first record. `default_start` has no starting options, and began where the release chose.
    """
    for job in ("earliest", "default_start"):
        copy_numbers(directory / job, f"failing_{job}")
    pack(release, "failed_start_checkpoints", directory)


def write_corrected_checkpoints(directory: Path, release: Release) -> None:
    """Three queries have read a table without a key that had the numbers 0 to 3 in version 1, and then 4 and 5.

    Then 1 was deleted, 6 arrived, 2 was deleted and 7 arrived. `from_version` has passed all that. The feed
    `before_correction` failed while it read the first replaced topic, and `in_correction` failed in the first delete.
    """
    jobs = {job: directory / job for job in ("from_version", "before_correction", "in_correction")}
    for folder in jobs.values():
        with jjq.open(folder / "store", maintenance=False) as store:
            source = store.create_topic("source", schema={"number": int}, history="36500 days")
            for batch_id, numbers in enumerate([range(4), range(4, 6)]):
                source.push_table(pa.table({"number": numbers}), writer_id="loader", batch_id=batch_id)
            for deleted, added in ((1, 6), (2, 7)):
                store.delete_rows("source", f"number = {deleted}")
                store.topic("source").push({"number": added})
    with spark_process() as spark:
        for job, folder in jobs.items():
            spark.run(job, folder)
    offsets = {job: last_planned_offsets(folder / "checkpoint") for job, folder in jobs.items()}
    assert "starting_version" in offsets["from_version"], offsets
    assert "version" in offsets["before_correction"]["topics"]["source"], offsets
    assert offsets["in_correction"]["since"]["source"]["id"] != offsets["in_correction"]["topics"]["source"]["id"]
    pack(release, "corrected_checkpoints", directory)


def last_planned_offsets(checkpoint: Path) -> dict:
    entry = max((checkpoint / "offsets").glob("[0-9]*"), key=lambda path: int(path.name))
    return json.loads(entry.read_text(encoding="utf-8").splitlines()[-1])
