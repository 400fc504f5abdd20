"""Jobs with checkpoints that are in use or foreign, with existing outputs, and with paths given as URIs."""

import argparse
import fcntl
import json
import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from pyspark.sql import SparkSession

import jjq
from jjq import cli
from pyspark_jjq import jobs
from spark_jobs import archive, ingest, mirror, replay, route
from tests.support.stores import assert_intact
from tests.support.unreadable import denied

NUMBERS = pa.schema([("n", pa.int64())])


@pytest.fixture
def store(tmp_path: Path) -> Iterator[jjq.Store]:
    with jjq.open(tmp_path / "store") as opened:
        opened.create_topic("t", schema=NUMBERS).push_many([{"n": n} for n in range(3)])
        yield opened
    assert_intact(tmp_path / "store")


def refused(job: Any, words: list[str], spark: SparkSession) -> str:
    with pytest.raises(jobs.Refused) as error:
        job.main(words, spark)
    return str(error.value)


def archived(spark: SparkSession, output: Path) -> list[int]:
    return [row.n for row in spark.read.parquet(str(output)).orderBy("n").collect()]


# --- checkpoints ------------------------------------------------------------------------------------------------------


def test_checkpoint_in_use_is_refused(spark: SparkSession, store: jjq.Store, tmp_path: Path) -> None:
    checkpoint = tmp_path / "made" / "checkpoint"
    words = ["--store", str(store.path), "--topic", "t", "--to", "all=true", "--checkpoint", str(checkpoint)]
    checkpoint.mkdir(parents=True)
    other = os.open(checkpoint, os.O_RDONLY)
    try:
        fcntl.flock(other, fcntl.LOCK_EX)
        assert "another run" in refused(route, words, spark)
    finally:
        os.close(other)
    for _ in range(2):
        route.main(words, spark)
    assert store.topic("all").offsets()[0].end == 3
    (tmp_path / "file").touch()
    assert str(tmp_path / "file") in refused(route, [*words[:-1], str(tmp_path / "file")], spark)


def test_checkpoint_inside_the_store_is_refused_for_any_sink(
    spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    common = ["--store", str(store.path), "--topic", "t", "--checkpoint", f"file:{store.path}/checkpoint"]
    for job, more in ((archive, ["--output", str(tmp_path / "archive")]), (route, ["--to", "all=true"])):
        assert f"the store {store.path}" in refused(job, [*common, *more], spark)
    assert not (store.path / "checkpoint").exists()


def test_checkpoint_of_another_job_or_store_is_refused(spark: SparkSession, store: jjq.Store, tmp_path: Path) -> None:
    common = ["--store", str(store.path), "--topic", "t", "--checkpoint"]
    archive.main([*common, f"file:{tmp_path}/a", "--output", str(tmp_path / "archive")], spark)
    routes = ["--to", "all=true"]
    assert "to archive" in refused(route, [*common, str(tmp_path / "a"), *routes], spark)
    route.main([*common, str(tmp_path / "b"), *routes], spark)
    assert store.topic("all").offsets()[0].end == 3
    with jjq.open(tmp_path / "other") as other:
        other.create_topic("t", schema=store.topic("t").schema).push_many([{"n": 7}, {"n": 8}])
        words = ["--store", str(other.path), *routes, *common[2:]]
        assert "another store" in refused(route, [*words, str(tmp_path / "b")], spark)
        route.main([*words, str(tmp_path / "new")], spark)  # as the error advises
        written = other.topic("all").read().read_all()["value"].to_pylist()
        assert sorted(json.loads(each)["n"] for each in written) == [7, 8]


def test_archive_written_with_another_checkpoint_is_refused(
    spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    """Spark's file sink identifies a batch by its number, so it would skip the first batches of another query."""
    words = ["--store", str(store.path), "--topic", "t", "--output", str(tmp_path / "archive"), "--checkpoint"]
    archive.main([*words, str(tmp_path / "first")], spark)
    store.topic("t").push({"n": 3})
    assert str(tmp_path / "second") in refused(archive, [*words, str(tmp_path / "second")], spark)
    compact = "spark.sql.streaming.fileSink.log.compactInterval"
    spark.conf.set(compact, 2)
    for _ in range(2):
        archive.main([*words, str(tmp_path / "first")], spark)
        store.topic("t").push({"n": store.topic("t").offsets()[0].end})
    spark.conf.unset(compact)
    assert (tmp_path / "archive" / "_spark_metadata" / "1.compact").exists()
    assert archived(spark, tmp_path / "archive") == list(range(5))
    assert str(tmp_path / "second") in refused(archive, [*words, str(tmp_path / "second")], spark)
    nowhere = [*words[:-3], "--output", "nofs://bucket/a", "--checkpoint", str(tmp_path / "third")]
    assert "nofs" in refused(archive, nowhere, spark)
    second = [*words[:-3], "--output", f"file://{tmp_path}/second-archive", "--checkpoint", str(tmp_path / "second")]
    archive.main(second, spark)
    assert archived(spark, tmp_path / "second-archive") == list(range(6))


def test_archive_refuses_to_replace_a_column_that_differs_only_in_case(spark, store, tmp_path):
    store.alter_topic("t", add_columns={"Date": str}).push({"n": 3, "Date": "Monday"})
    words = ["--store", str(store.path), "--topic", "t", "--output", f"{tmp_path}/a", "--checkpoint", f"{tmp_path}/c"]
    assert "--date" in refused(archive, words, spark)
    archive.main([*words, "--date", "day"], spark)
    assert spark.read.parquet(f"{tmp_path}/a").where("n = 3").first().Date == "Monday"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("flag", ["--date", "--output"])
def test_archive_refuses_a_change_that_would_make_it_unreadable(spark, store, tmp_path, flag):
    words = ["--store", str(store.path), "--topic", "t", "--output", f"{tmp_path}/a", "--checkpoint", f"{tmp_path}/c"]
    archive.main(words, spark)
    store.topic("t").push({"n": 3})
    changed = [*words, flag, "day" if flag == "--date" else f"{tmp_path}/b"]
    assert refused(archive, changed, spark).startswith(flag)
    archive.main(words, spark)
    archive.main([*changed, "--output", f"{tmp_path}/b", "--checkpoint", f"{tmp_path}/new"], spark)
    assert archived(spark, tmp_path / "a") == archived(spark, tmp_path / "b") == [0, 1, 2, 3]


def test_archive_of_a_keyed_topic_names_the_command_for_current_rows(spark, store, tmp_path, capsys, monkeypatch):
    store.create_topic("k", schema={"id": int, "n": int}, key="id").push_many([{"id": 1, "n": 1}, {"id": 1, "n": 2}])
    monkeypatch.chdir(tmp_path)
    words = ["--store", str(store.path), "--topic", "k", "--output", "archive", "--checkpoint", str(tmp_path / "c")]
    archive.main(words, spark)
    assert archived(spark, tmp_path / "archive") == [1, 2]
    command = capsys.readouterr().err.partition("`jjq ")[2].partition("`")[0]
    assert not cli.main([*command.split(), "--store", str(store.path)])
    assert archived(spark, tmp_path / "rows.parquet") == [2]
    for flag in "--append", "--ignore-corrections":
        assert flag in refused(archive, [*words, flag], spark)


def test_archive_warns_once_of_each_redaction_after_its_start(spark, store, tmp_path, capsys, monkeypatch):
    def warns():
        archive.RedactionWatch(
            spark, argparse.Namespace(store=store.path, topic="t", output="a", checkpoint=tmp_path)
        ).poll()
        return "redacted" in capsys.readouterr().err

    monkeypatch.setattr("jjq.engine.redaction_state.RECHECK_S", 0)
    store.redact("t", "n = 0")
    assert not warns()
    (tmp_path / "offsets").mkdir()
    (tmp_path / "offsets" / "0").touch()
    assert not warns()
    store.redact("t", "n = 1")
    assert [warns(), warns()] == [True, False]


def test_following_archive_keeps_the_values_of_a_new_column(spark, store, tmp_path, monkeypatch):
    def poll(_):
        commits = archive.last_batch(spark, str(tmp_path / "c" / "commits"))
        if commits == 0 and "page" not in store.topic("t").schema.names:
            store.alter_topic("t", add_columns={"page": str}).push({"n": 3, "page": "/"})
        elif commits > 0:
            raise KeyboardInterrupt

    monkeypatch.setattr(archive.RedactionWatch, "poll", poll)
    words = ["--store", str(store.path), "--topic", "t", "--output", str(tmp_path / "archive"), "--follow"]
    with pytest.raises(KeyboardInterrupt):
        archive.main([*words, "--checkpoint", str(tmp_path / "c")], spark)
    rows = spark.read.parquet(str(tmp_path / "archive"), mergeSchema=True).orderBy("n").collect()
    assert [row.page for row in rows] == [None, None, None, "/"]


def test_ingest_creates_the_store_in_an_empty_or_missing_directory(spark: SparkSession, tmp_path: Path) -> None:
    for name in ("files", "empty"):
        (tmp_path / name).mkdir()
    (tmp_path / "files" / "1.json").write_text('{"n": 1}\n')
    words = ["--files", str(tmp_path / "files"), "--format", "json", "--output", "t"]
    for name in ("empty", "missing"):
        place = ["--store", str(tmp_path / name), "--checkpoint", str(tmp_path / f"{name}-checkpoint")]
        ingest.main([*words, *place], spark)
        with jjq.open(tmp_path / name, read_only=True) as made:
            assert made.topic("t").read().read_all().to_pylist() == [{"n": 1}]


def test_lost_records_stop_a_job_unless_it_skips_them(
    spark: SparkSession, store: jjq.Store, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    words = ["--store", str(store.path), "--topic", "t", "--output", str(tmp_path / "archive")]
    words += ["--checkpoint", str(tmp_path / "checkpoint")]
    archive.main(words, spark)
    for n in (3, 4):
        store.topic("t").push({"n": n})
        if n == 3:
            store.topic("t").empty()
    assert jobs.run("archive", lambda: archive.main(words, spark)) == jobs.FAILED
    message = capfd.readouterr().err
    assert "--skip-lost" in message
    archive.main([*words, "--skip-lost"], spark)
    assert archived(spark, tmp_path / "archive") == [0, 1, 2, 4]


# --- existing outputs -------------------------------------------------------------------------------------------------


def test_ingest_keeps_the_partitions_of_an_existing_topic(
    spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    (tmp_path / "files").mkdir()
    common = ["--store", str(store.path), "--files", str(tmp_path / "files"), "--schema", "n LONG"]
    store.create_topic("two", schema=NUMBERS, partitions=2)
    for output, partitions, there in (("two", "1", 2), ("two", "3", 2), ("three", "3", 3), ("three", "1", 3)):
        (tmp_path / "files" / f"{output}-{partitions}.csv").write_text(f"n\n{partitions}\n")
        words = ["--output", output, "--partitions", partitions, "--checkpoint", str(tmp_path / output)]
        ingest.main([*common, *words], spark)
        assert store.topic(output).partitions == there
    found = Counter(row["n"] for row in store.topic("two").read().read_all().to_pylist())
    assert found == Counter({1: 1, 3: 1})


def test_replay_keeps_the_settings_of_an_existing_topic(spark: SparkSession, store: jjq.Store) -> None:
    store.create_topic("bytes", partitions=3).push_many([b"a", b"b"], keys=[b"1", b"2"])
    store.create_topic("few", partitions=2)  # with broker timestamps
    store.create_topic("wide", schema=NUMBERS.append(pa.field("more", pa.string())), partitions=4)
    common = ["--store", str(store.path), "--topic"]
    for source, output, rows in (("bytes", "few", 2), ("t", "wide", 3), ("bytes", "new", 2), ("bytes", "new", 4)):
        replay.main([*common, source, "--output", output], spark)
        assert sum(each.end for each in store.topic(output).offsets()) == rows
    assert store.topic("few").config.timestamps == "broker"
    assert (store.topic("new").partitions, store.topic("new").config.timestamps) == (3, "producer")
    assert "has a schema" in refused(replay, [*common, "t", "--output", "few"], spark)


def test_mirror_keeps_the_settings_of_an_existing_topic(store: jjq.Store, capsys: pytest.CaptureFixture[str]) -> None:
    store.create_topic("copy", partitions=2)
    words = ["from-kafka", "--store", str(store.path), "--checkpoint", "c", "--topic", "t", "--output", "copy"]
    options = mirror.parser().parse_args([*words, "--bootstrap-servers", "localhost:1", "--partitions", "3"])
    assert mirror.create_output(options).partitions == 2
    assert "Kafka's are not kept" in capsys.readouterr().err


def test_record_matching_two_conditions_of_a_topic_is_written_once(
    spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    words = ["--store", str(store.path), "--topic", "t", "--checkpoint", str(tmp_path / "c")]
    route.main([*words, "--to", "x=n > 0", "--to", "x=n > 1", "--to", "y=n = 2", "--else", "x"], spark)
    values = {
        name: [json.loads(v)["n"] for v in store.topic(name).read().read_all()["value"].to_pylist()] for name in "xy"
    }
    assert {name: sorted(found) for name, found in values.items()} == {"x": [0, 1, 2], "y": [2]}


# --- flags ------------------------------------------------------------------------------------------------------------


def test_store_flag_resolves_local_paths_and_rejects_other_uris(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)

    def parsed(*words: str) -> argparse.Namespace:
        return replay.parser().parse_args([*words, "--topic", "t", "--output", "u"])

    assert parsed("--store", "s").store == tmp_path / "s"
    for text in (f"file:{tmp_path}/s", f"file://{tmp_path}/s", "file:s"):
        assert parsed("--store", text).store == tmp_path / "s"
    for text in ("jjq://localhost:4750", "s3a://bucket/store", ""):
        with pytest.raises(SystemExit):
            parsed("--store", text)
        assert f"--store: {text!r}" in capsys.readouterr().err
    monkeypatch.setenv("JJQ_STORE", "from-environment")
    assert parsed().store == tmp_path / "from-environment"
    monkeypatch.setenv("JJQ_STORE", "")
    with pytest.raises(SystemExit):
        parsed()
    assert "required: --store (or JJQ_STORE in the environment)" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--sicne", "-1 hour"], "there is no flag --sicne; did you mean --since?"),
        (["--sicne=-1 hour", "--topic", "t", "--output", "u", "--nothing-like"], "; there is no flag --nothing-like"),
        (["--since", "yesterday"], "--since: 'yesterday'"),
        (["--until", "2013-01-01"], "zone"),
        (["--since", "-P1D"], "as in --since=-1h"),
    ],
)
def test_bad_flag_is_reported_in_two_lines_before_spark_starts(
    words: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as ended:
        replay.main(words)
    assert ended.value.code == jobs.REFUSED
    lines = capsys.readouterr().err.splitlines()
    assert message in lines[0]
    assert lines[1:] == ["see replay.py --help"]


def test_archive_output_can_be_a_path_or_a_uri(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for text, place in (
        ("a", f"{tmp_path}/a"),
        ("s3a://bucket/a", "s3a://bucket/a"),
        (f"file:{tmp_path}/a", f"{tmp_path}/a"),
    ):
        words = ["--store", "s", "--topic", "t", "--checkpoint", "c", "--output", text]
        assert archive.parser().parse_args(words).output == place


def test_archive_does_not_take_an_unreadable_checkpoint_for_a_new_one(spark, tmp_path):
    commits = tmp_path / "checkpoint" / "commits"
    commits.mkdir(parents=True)
    (commits / "7").touch()
    assert archive.last_batch(spark, str(commits)) == 7
    assert archive.last_batch(spark, str(tmp_path / "missing")) == -1
    with denied(commits.parent), pytest.raises(PermissionError):
        archive.last_batch(spark, commits.as_uri())
