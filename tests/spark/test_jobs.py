"""Runs the commands of docs/guides/example-jobs.md on a few hundred flights, and tests each job's other behaviour."""

import argparse
import os
import re
import shlex
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import ModuleType
from typing import Any

import pyarrow as pa
import pytest
from chispa import assert_df_equality
from pyspark.errors import AnalysisException
from pyspark.sql import SparkSession

import jjq
from jjq.errors import JjqError, TopicNotFound
from pyspark_jjq import jobs
from spark_jobs import archive, cdc, ingest, mirror, replay, route, sessionize
from spark_jobs.submit import spark_environment, spark_submit
from tests.support.example_jobs import (
    PAGE,
    ROOT,
    commands,
    job_of,
    read,
    test_archive_holds_every_record_once_under_its_date,
    test_ingest_keeps_the_order_of_files_and_lines,
    test_replay_of_a_typed_topic_takes_keys_from_a_column,
    test_route_writes_joined_records_to_every_matching_topic,
    test_sessions_match_pandas,
    write_months,
)
from tests.support.examples import blocks
from tests.support.stores import assert_intact
from tests.support.tables import pass_history

__all__ = [
    "test_archive_holds_every_record_once_under_its_date",
    "test_ingest_keeps_the_order_of_files_and_lines",
    "test_replay_of_a_typed_topic_takes_keys_from_a_column",
    "test_route_writes_joined_records_to_every_matching_topic",
    "test_sessions_match_pandas",
]

JOBS = [archive, cdc, ingest, mirror, replay, route, sessionize]
pytestmark = pytest.mark.timeout(600)  # the first test waits for all commands of the page

TEN = datetime(2013, 1, 1, 10, tzinfo=UTC)
SUBMIT_SECONDS = 480


def change_capture_commands() -> list[list[str]]:
    """Return the job's command from the change capture guide. It needs a database, so no test runs it to its end."""
    [job] = [each for each in blocks(PAGE.with_name("change-capture.md"), "text") if each.code.startswith("jjq job")]
    return [shlex.split(job.code.replace("--store data/jjq", ""))]  # like the others, it then uses JJQ_STORE


@pytest.fixture(scope="module")
def data(spark: SparkSession, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The directory `data` after running the guide's commands, except those that need Kafka."""
    data = tmp_path_factory.mktemp("jobs") / "data"
    write_months(data / "nyc2013")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("JJQ_STORE", str(data / "jjq"))
        for command in commands():
            if command[0] == "spark-submit" and "--packages" not in command:
                job, words = job_of(command)
                job.main([word.replace("data/", f"{data}/") for word in words], spark)
    yield data
    assert_intact(data / "jjq")


@pytest.fixture
def store(tmp_path: Path) -> Iterator[jjq.Store]:
    with jjq.open(tmp_path / "store") as opened:
        yield opened
    assert_intact(tmp_path / "store")


def refused(main: Callable[..., None], words: list[str], *arguments: Any) -> str:
    """Return the message with which a job rejects its flags."""
    with pytest.raises((jobs.Refused, JjqError)) as error:
        main(words, *arguments)
    return str(error.value)


# --- the page ---------------------------------------------------------------------------------------------------------


def test_every_command_in_the_guide_parses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("JJQ_STORE", "data/jjq")
    seen = set()
    for command in commands() + change_capture_commands():
        if command[0] == "spark-submit" or command[:2] == ["jjq", "job"]:
            job, words = job_of(command)
            assert isinstance(job.parser().parse_args(words), argparse.Namespace)
            seen.add(job)
    assert seen == set(JOBS)


@pytest.mark.parametrize("job", JOBS, ids=lambda job: job.__name__)
def test_help_shows_the_docstring_with_a_valid_example(job: ModuleType) -> None:
    help_text = job.parser().format_help()
    assert job.__doc__ is not None
    assert job.__doc__.strip() in help_text
    lines = job.__doc__.split("spark-submit", 1)[1].split("\n\n")[0].replace("\\\n", " ")
    _, words = job_of(shlex.split("spark-submit" + lines))
    job.parser().parse_args(words)


# --- ingest -----------------------------------------------------------------------------------------------------------


def test_only_new_files_are_read_by_the_next_run(spark: SparkSession, store: jjq.Store, tmp_path: Path) -> None:
    files = tmp_path / "files"
    files.mkdir()
    (files / "1.json").write_text('{"at": "2013-01-01T10:00:00Z", "n": 1}\n{"n": 2}\n')
    words = ["--store", str(store.path), "--files", str(files), "--format", "json", "--output", "t"]
    words += ["--checkpoint", str(tmp_path / "checkpoint")]
    ingest.main([*words, "--schema", "at TIMESTAMP, n INT"], spark)
    (files / "2.json").write_text('{"n": 3}\n')
    ingest.main(words, spark)  # the topic now supplies the schema
    ingest.main([*words, "--schema", "N INT"], spark)  # a subset of the topic's columns
    for other in ("n DOUBLE", "m INT"):
        assert f"--schema: {other.lower()}" in refused(ingest.main, [*words, "--schema", other], spark)
    assert read(store, "t").to_pylist() == [{"at": TEN, "n": 1}, {"at": None, "n": 2}, {"at": None, "n": 3}]


def test_mismatched_file_stops_ingest_without_writing(
    spark: SparkSession, store: jjq.Store, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    topic = store.create_topic("t", schema=pa.schema([("n", pa.int32()), ("name", pa.string())]))
    words = ["--store", str(store.path), "--output", "t", "--files"]
    for name, text, wanted in (("value", "n,name\nmany,a\n", "many"), ("column", "n,nmae\n1,a\n", "nmae")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "0.csv").write_text("n,name\n")  # only the oldest file's header is checked in advance
        os.utime(tmp_path / name / "0.csv", (1, 1))
        (tmp_path / name / "1.csv").write_text(text)
        checkpoint = ["--checkpoint", str(tmp_path / f"{name}-checkpoint")]
        code = jobs.run("ingest", lambda: ingest.main([*words, str(tmp_path / name), *checkpoint], spark))  # noqa: B023
        assert code == jobs.FAILED
        error = capfd.readouterr().err
        (message,) = re.findall(r"^ingest: (?:.+\n)+", error, re.MULTILINE)
        assert wanted in message
        assert "1.csv" in message
    assert topic.offsets()[0].end == 0


def test_ingest_does_not_check_loaded_files_against_a_changed_schema(
    spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    store.create_topic("t", schema=pa.schema([("n", pa.int32())]))
    files = tmp_path / "files of a"
    files.mkdir()
    (files / "1 ä%.csv").write_text("N\n1\n")
    words = ["--store", str(store.path), "--files", str(files), "--checkpoint", str(tmp_path / "c"), "--output", "t"]
    ingest.main(words, spark)
    store.alter_topic("t", add_columns=pa.schema([("m", pa.int32())]))
    (files / "2.csv").write_text("n,m\n2,3\n")
    ingest.main(words, spark)
    assert read(store, "t").to_pylist() == [{"n": 1, "m": None}, {"n": 2, "m": 3}]
    (files / "3.csv").write_text("n\n4\n")
    assert "3.csv lacks m; the columns of topic 't' are n, m;" in refused(
        ingest.main, [*words, "--reader", "spark"], spark
    )
    other = [*words[:-3], str(tmp_path / "d"), "--output", "u", "--schema", "n INT, o INT", "--reader", "spark"]
    assert "lacks o; the columns of --schema are n, o;" in refused(ingest.main, other, spark)


def test_ingest_rejects_missing_input_and_columns(spark: SparkSession, store: jjq.Store, tmp_path: Path) -> None:
    files = tmp_path / "files"
    words = ["--store", str(store.path), "--files", str(files), "--checkpoint", str(tmp_path / "c"), "--output", "t"]
    assert "not a directory" in refused(ingest.main, words, spark)
    files.mkdir()
    for text in (None, "", "n,m\n"):
        if text is not None:
            (files / "1.csv").write_text(text)
        assert "--schema" in refused(ingest.main, words, spark)
    assert "no column 'o'" in refused(ingest.main, [*words, "--schema", "n INT, m INT", "--key", "o"], spark)
    store.create_topic("t")
    assert "has no schema" in refused(ingest.main, words, spark)


# --- route ------------------------------------------------------------------------------------------------------------


def test_repeated_micro_batch_adds_nothing_to_any_topic(spark: SparkSession, data: Path) -> None:
    checkpoint = data / "checkpoints" / "route"
    before = {topic: read(data / "jjq", topic, metadata=["_offset"]) for topic in ("late", "cancelled", "punctual")}
    (checkpoint / "commits" / "0").unlink()  # as if the driver had died before this commit
    for checksum in (checkpoint / "commits").glob(".*.crc"):
        checksum.unlink()
    (command,) = [each for each in commands() if "spark_jobs/route.py" in each]
    job, words = job_of(command)
    job.main(["--store", str(data / "jjq"), *[word.replace("data/", f"{data}/") for word in words]], spark)
    assert (checkpoint / "commits" / "0").exists()
    assert {topic: read(data / "jjq", topic, metadata=["_offset"]) for topic in before} == before


@pytest.mark.sampled(1)
@pytest.mark.parametrize("key", [None, "item"])
def test_dimension_topic_supplies_the_newest_record_of_each_key(
    spark: SparkSession, store: jjq.Store, tmp_path: Path, key: str | None
) -> None:
    store.create_topic("orders", schema=pa.schema([("item", pa.string()), ("n", pa.int32())])).push_table(
        pa.table({"item": ["a", "b", "c"], "n": pa.array([1, 2, 3], pa.int32())})
    )
    items = store.create_topic("items", schema=pa.schema([("item", pa.string()), ("price", pa.int32())]), key=key)
    items.push_table(pa.table({"item": ["a", "b", "a"], "price": pa.array([10, 20, 11], pa.int32())}))
    if key:
        items.push({"item": "c", "price": 30})
        items.delete({"item": "c", "price": 30})
    words = ["--store", str(store.path), "--topic", "orders", "--checkpoint", str(tmp_path / "c"), "--on", "item"]
    words += ["--dimension-topic", "items", "--to", "small=n < 3", "--to", "all=true", "--to", "none=price > 99"]
    route.main(words, spark)
    rows = [b'{"item":"a","n":1,"price":11}', b'{"item":"b","n":2,"price":20}', b'{"item":"c","n":3}']
    assert sorted(read(store, "all")["value"].to_pylist()) == rows
    assert sorted(read(store, "small")["value"].to_pylist()) == rows[:2]
    assert "none" not in {topic.name for topic in store.topics()}


def test_a_running_route_sees_changes_of_its_dimension_topic(
    spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    orders = store.create_topic("orders", schema={"item": str})
    items = store.create_topic("items", schema={"item": str, "price": int}, key="item")
    words = ["--store", str(store.path), "--topic", "orders", "--checkpoint", str(tmp_path / "c"), "--on", "item"]
    options = route.parser().parse_args([*words, "--dimension-topic", "items", "--to", "all=true"])
    query = route.pipeline(spark, options).start(checkpointLocation=options.checkpoint)
    try:
        for price in (10, 11):
            items.push({"item": "a", "price": price})
            orders.push({"item": "a"})
            query.processAllAvailable()
    finally:
        query.stop()
    assert read(store, "all")["value"].to_pylist() == [b'{"item":"a","price":10}', b'{"item":"a","price":11}']


def test_keyed_source_needs_changes_and_a_route_can_take_its_deletes(
    spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    users = store.create_topic("users", schema={"id": int, "age": int}, key="id")
    users.push_many([{"id": 1, "age": 30}, {"id": 2, "age": 10}])
    users.delete(1)
    words = ["--store", str(store.path), "--topic", "users", "--checkpoint", str(tmp_path / "c")]
    assert "--changes" in refused(sessionize.main, [*words, "--time", "at", "--key", "id", "--output", "out"], spark)
    words += ["--to", "adults=_deleted OR age > 17"]
    assert "--changes" in refused(route.main, words, spark)
    route.main([*words, "--changes"], spark)
    changes = [b'{"id":1,"age":30,"_deleted":false}', b'{"id":1,"_deleted":true}']
    assert read(store, "adults")["value"].to_pylist() == changes


def test_route_rejects_bad_flags(
    spark: SparkSession, store: jjq.Store, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    words = ["--store", str(store.path), "--topic", "orders", "--checkpoint", str(tmp_path / "c"), "--to", "x=true"]
    with pytest.raises(TopicNotFound, match="orders"):
        route.main(words, spark)
    store.create_topic("orders", schema=pa.schema([("item", pa.string()), ("price", pa.int32())]))
    twice = tmp_path / "twice.csv"
    twice.write_text("item,price\na,1\na,2\n")
    table = ["--dimension", str(twice), "--on", "item"]
    assert "--dimension-topic" in refused(route.main, [*words, "--on", "item"], spark)
    assert "no column 'itme'" in refused(route.main, [*words, *table[:3], "itme"], spark)
    assert "item = 'a' occurs 2" in refused(route.main, [*words, *table], spark)
    twice.write_text("item,price\na,1\n")
    assert "both have price" in refused(route.main, [*words, *table], spark)
    with pytest.raises(SystemExit):
        route.main([*words, "--to", "no condition"], spark)
    store.topic("orders").push({"item": "a"})
    store.create_topic("x", schema=pa.schema([("n", pa.int32())]))
    assert "topic 'x' has a schema" in refused(route.main, words)
    words[-1] = "y=true"
    assert "topic 'x' has a schema" in refused(route.main, [*words, "--else", "x"])
    assert jobs.run("route", lambda: route.main([*words, "--to", "z=pirce > 1"], spark)) == jobs.FAILED
    assert "pirce" in capfd.readouterr().err


# --- sessionize -------------------------------------------------------------------------------------------------------


def test_record_without_a_key_only_advances_the_watermark(
    spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    topic = store.create_topic("t", schema=pa.schema([("at", pa.timestamp("us", "UTC")), ("who", pa.string())]))
    times = [TEN, TEN + timedelta(minutes=29), None, TEN + timedelta(days=1)]
    topic.push_table(pa.table({"at": pa.array(times, pa.timestamp("us", "UTC")), "who": ["a", "a", "a", None]}))
    words = ["--store", str(store.path), "--topic", "t", "--time", "at", "--key", "who", "--output", "sessions"]
    sessionize.main([*words, "--checkpoint", str(tmp_path / "c")], spark)
    until = TEN + timedelta(minutes=59)
    assert read(store, "sessions").to_pylist() == [{"who": "a", "first": TEN, "until": until, "records": 2}]
    assert "must be a timestamp" in refused(sessionize.main, [*words, "--checkpoint", "c", "--time", "who"], spark)
    assert "no column 'whom'" in refused(sessionize.main, [*words, "--checkpoint", "c", "--key", "whom"], spark)


# --- archive ----------------------------------------------------------------------------------------------------------


def test_each_run_archives_new_records_with_keys_and_headers(
    spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    topic = store.create_topic("t", timestamps="producer")
    words = ["--store", str(store.path), "--topic", "t", "--output", str(tmp_path / "archive")]
    for day in (1, 2):
        topic.push(b"v", key=b"k", headers={"h": b"1"}, timestamp=TEN + timedelta(days=day))
        archive.main([*words, "--checkpoint", str(tmp_path / "c")], spark)
    rows = spark.read.parquet(str(tmp_path / "archive")).orderBy("offset").collect()
    assert [(row.offset, bytes(row.key), bytes(row.value), str(row.date)) for row in rows] == [
        (0, b"k", b"v", "2013-01-02"),
        (1, b"k", b"v", "2013-01-03"),
    ]
    assert [[(each.key, bytes(each.value)) for each in row.headers] for row in rows] == [[("h", b"1")]] * 2
    assert "--time:" in refused(archive.main, [*words, "--checkpoint", "c", "--time", "timestamp"], spark)
    delta = [*words, "--checkpoint", "c", "--format", "delta"]
    assert "io.delta:delta-spark_2.13" in refused(archive.main, delta, spark)


# --- replay -----------------------------------------------------------------------------------------------------------


def test_named_replay_copies_records_with_their_metadata_once(spark: SparkSession, store: jjq.Store) -> None:
    topic = store.create_topic("t", partitions=2, timestamps="producer")
    for hour in range(6):
        topic.push(b"%d" % hour, key=b"k%d" % hour, headers={"h": b"1"}, timestamp=TEN + timedelta(hours=hour))
    words = ["--store", str(store.path), "--topic", "t", "--output", "again", "--name", "once"]
    words += ["--since", "2013-01-01T11:00:00Z", "--until", "2013-01-01T15:00:00+00:00"]
    for _ in range(2):
        replay.main(words, spark)
    names = ["_partition", "_timestamp", "_key", "_headers"]
    wanted = [row for row in read(store, "t", metadata=names).to_pylist() if row["value"] not in (b"0", b"5")]
    assert len(wanted) == 4
    assert read(store, "again", metadata=names).to_pylist() == wanted


def test_replay_of_part_of_a_table_deletes_the_rows_that_leave_it(spark: SparkSession, store: jjq.Store) -> None:
    users = store.create_topic("users", schema={"id": int, "home.land": str}, key="id", partitions=2)
    users.push_many([{"id": number, "home.land": "DE" if number < 4 else "US"} for number in (1, 2, 3, 4)])
    users.delete_many([2, 5])
    users.push({"id": 3, "home.land": "FR"})
    copy = store.create_topic("copy", schema=users.schema, key="id")
    copy.push_many([{"id": 4, "home.land": "its own"}, {"id": 5, "home.land": "DE"}])
    words = ["--store", str(store.path), "--topic", "users", "--output", "copy", "--where", "`home.land` = 'DE'"]
    replay.main(words, spark)
    assert copy.read(latest_by_key=True).read_all().sort_by("id")["id"].to_pylist() == [1, 4]
    assert set(copy.read().read_all()["home.land"].to_pylist()) == {"DE", "its own", None}


def test_replay_of_part_of_a_compacted_topic_keeps_its_tombstones(spark: SparkSession, store: jjq.Store) -> None:
    topic = store.create_topic("t", cleanup_policy="compact")
    for key, value in [("a", b"DE"), ("b", b"DE"), ("c", b"DE"), ("d", b"US"), ("b", None), ("c", b"FR")]:
        topic.push(value, key=key)
    replay.main(["--store", str(store.path), "--topic", "t", "--output", "copy", "--where", "value = 'DE'"], spark)
    assert read(store, "copy", latest_by_key=True, metadata=["_key"])["_key"].to_pylist() == [b"a"]


def test_replay_includes_the_rows_from_before_the_history(spark: SparkSession, store: jjq.Store) -> None:
    users = store.create_topic("users", schema={"id": int, "land": str}, key="id", history="1 day")
    users.push_many([{"id": number, "land": "DE" if number < 3 else "US"} for number in (1, 2, 3)])
    assert pass_history(store, "users").expired_records == 3
    users.delete(2)
    for output, flags, wanted in (("all", [], [1, 3]), ("part", ["--where", "land = 'DE'"], [1])):
        replay.main(["--store", str(store.path), "--topic", "users", "--output", output, *flags], spark)
        assert sorted(store.topic(output).table()["id"].to_pylist()) == wanted
    draft = store.draft_topic("users", mode="overwrite")
    draft.push({"id": 4, "land": "FR"})
    store.swap_topic(draft)  # it starts above offset 0, and has no base
    replay.main(["--store", str(store.path), "--topic", "users", "--output", "replaced"], spark)
    assert store.topic("replaced").table()["id"].to_pylist() == [4]


def test_replay_rejects_bad_flags_without_creating_a_topic(spark: SparkSession, store: jjq.Store) -> None:
    store.create_topic("t")
    store.create_topic("typed", schema=pa.schema([("n", pa.int32())]))
    words = ["--store", str(store.path), "--topic", "t", "--output"]
    assert "--topic" in refused(replay.main, [*words, "t"], spark)
    assert "has a schema" in refused(replay.main, [*words, "typed"], spark)
    assert "keys are kept" in refused(replay.main, [*words, "other", "--key", "n"], spark)
    with pytest.raises(AnalysisException, match="nothing"):
        replay.main([*words, "other", "--where", "nothing > 1"], spark)
    assert [topic.name for topic in store.topics()] == ["t", "typed"]


# --- mirror -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("direction", ["from-kafka", "to-kafka"])
def test_mirror_names_the_missing_kafka_package(
    direction: str, spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    words = [direction, "--store", str(store.path), "--checkpoint", str(tmp_path / "c"), "--topic", "t"]
    message = refused(mirror.main, [*words, "--output", "t", "--bootstrap-servers", "localhost:1"], spark)
    assert f"--packages org.apache.spark:spark-sql-kafka-0-10_2.13:{spark.version}" in message
    assert not store.topics()  # nothing was created


def test_records_become_rows_for_kafka(spark: SparkSession, store: jjq.Store) -> None:
    store.create_topic("plain").push(b"v", key=b"k", headers={"h": b"1"})
    store.create_topic("typed", schema=pa.schema([("n", pa.int32())])).push({"n": 7})
    source = spark.read.format("jjq").option("path", str(store.path))
    plain = source.option("topic", "plain").option("includeHeaders", "true").load()
    typed = (
        spark.read.format("jjq")
        .option("topic", "typed")
        .option("metadata", ",".join(mirror.METADATA))
        .load(str(store.path))
    )
    columns = f"key binary, value binary, headers {mirror.HEADERS}"
    assert_df_equality(
        mirror.kafka_rows(plain, keep_partitions=False, position=False),
        spark.createDataFrame([(b"k", b"v", [("h", b"1")])], columns),
        ignore_nullable=True,
    )
    assert_df_equality(
        mirror.kafka_rows(plain, keep_partitions=True, position=True),
        spark.createDataFrame([(b"k", b"v", [("h", b"1"), ("jjq-position", b"0:0")], 0)], f"{columns}, partition int"),
        ignore_nullable=True,
    )
    assert_df_equality(
        mirror.kafka_rows(typed, keep_partitions=False, position=True),
        spark.createDataFrame(
            [(None, '{"n":7}', [("jjq-position", b"0:0")])], columns.replace("value binary", "value string")
        ),
        ignore_nullable=True,
    )


def test_mirror_creates_its_topic_with_producer_timestamps(store: jjq.Store) -> None:
    words = ["from-kafka", "--store", str(store.path), "--checkpoint", "c", "--topic", "t", "--output", "copy"]
    options = mirror.parser().parse_args([*words, "--bootstrap-servers", "localhost:1", "--partitions", "3"])
    made = mirror.create_output(options)
    assert (made.partitions, made.config.timestamps) == (3, "producer")
    store.create_topic("typed", schema=pa.schema([("n", pa.int32())]))
    options.output = "typed"
    with pytest.raises(jobs.Refused, match="has a schema"):
        mirror.create_output(options)


# --- running ----------------------------------------------------------------------------------------------------------


def test_follow_processes_new_records_until_stopped(spark: SparkSession, store: jjq.Store, tmp_path: Path) -> None:
    topic = store.create_topic("t", schema=pa.schema([("n", pa.int32())]))
    store.create_topic("all")
    topic.push({"n": 1})
    seen = []

    def push_two_more_and_stop() -> None:
        try:
            with store.create_subscriber("all", "watch") as watch:
                for n in (2, 3):
                    record = watch.pop(timeout=60)
                    seen.append(record and record.value)
                    topic.push({"n": n})
        finally:
            for query in spark.streams.active:
                query.stop()

    watcher = threading.Thread(target=push_two_more_and_stop)
    watcher.start()
    words = ["--store", str(store.path), "--topic", "t", "--checkpoint", str(tmp_path / "c"), "--to", "all=true"]
    route.main([*words, "--follow", "0.1"], spark)
    watcher.join()
    assert seen == [b'{"n":1}', b'{"n":2}']


@pytest.mark.soak
@pytest.mark.timeout(SUBMIT_SECONDS + 30)
@pytest.mark.exhaustive
def test_spark_submit_runs_a_job_as_documented(tmp_path: Path) -> None:
    files = tmp_path / "files"
    files.mkdir()
    (files / "1.csv").write_text("carrier,delay\nAA,4\nUA,NA\n")
    words = ["--store", str(tmp_path / "store"), "--files", str(files), "--null", "NA", "--output", "flights"]
    words += ["--checkpoint", str(tmp_path / "checkpoint")]
    done = subprocess.run(
        [spark_submit(), "--properties-file", "conf/spark-defaults.conf", "spark_jobs/ingest.py", *words],
        cwd=ROOT,
        env=os.environ | spark_environment(),
        capture_output=True,
        text=True,
        timeout=SUBMIT_SECONDS,
    )
    assert done.returncode == 0, done.stderr
    assert "ingest: 2 rows in 1 micro-batch\n" in done.stdout
    assert not [line for line in done.stderr.splitlines() if " INFO " in line or "ERROR" in line]
    assert read(tmp_path / "store", "flights").to_pylist() == [
        {"carrier": "AA", "delay": 4},
        {"carrier": "UA", "delay": None},
    ]
    assert_intact(tmp_path / "store")


@pytest.mark.parametrize("job", [archive, cdc, replay, route, sessionize], ids=lambda job: job.__name__)
def test_missing_store_is_reported_without_a_stack_trace(
    job: ModuleType, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("JJQ_STORE", str(tmp_path / "nowhere"))
    (words,) = [words for found, words in map(job_of, commands()[3:] + change_capture_commands()) if found is job][-1:]
    monkeypatch.setattr(sys, "argv", ["job", *[word.replace("data/", f"{tmp_path}/") for word in words]])
    (tmp_path / "nyc2013").mkdir()
    (tmp_path / "nyc2013" / "airlines.csv").write_text("carrier,name\n")
    assert jobs.run("job", job.main) == jobs.REFUSED
    assert str(tmp_path / "nowhere") in capsys.readouterr().err
    assert not (tmp_path / "nowhere").exists()
