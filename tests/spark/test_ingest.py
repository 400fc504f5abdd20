"""The ingest job reads files by the rules of `jjq push`."""

import datetime as dt
import gzip
import os
import subprocess
import sys
import zlib

import pyarrow as pa
import pytest
from pyarrow import parquet

from pyspark_jjq import jobs
from spark_jobs import ingest


@pytest.fixture
def run(spark, store, tmp_path):
    def run(files, *flags, directory="in ä%20"):
        for name, content in files.items():
            path = tmp_path / directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
        words = [
            "--store",
            store.path,
            "--files",
            tmp_path / directory,
            "--checkpoint",
            tmp_path / "c",
            "--output",
            "t",
        ]
        return jobs.run("ingest", lambda: ingest.main([*map(str, words), *flags], spark))

    return run


def rows(store):
    return sorted(tuple(row.values()) for row in store.topic("t").read().read_all().to_pylist())


def test_each_file_is_detected_separately(run, store, capfd):
    files = {
        "year=2021/a.csv": 'Report\n\nzip;price;note\n01067;1,5;"café\n""x"""\n02;2;\n'.encode(),
        "year=2022/b.csv.gz": gzip.compress('Note,Price,ZIP\n"a \\"b\\"",2.5,99\n'.encode("utf-16")),
    }
    assert run(files) == 0
    assert rows(store) == [("01067", 1.5, 'café\n"x"', 2021), ("02", 2.0, None, 2021), ("99", 2.5, 'a "b"', 2022)]
    assert "ingest: 3 rows" in capfd.readouterr().out


def test_file_that_is_not_utf8_stores_nothing_until_its_encoding_is_named(run, store, capfd):
    plain_rows = ("x" * 99 + "\n") * 50_000  # more than the loader reads at once
    files = {"1.csv": "s\nüber\n".encode("utf-8-sig"), "2.csv": f"s\n{plain_rows}café\n".encode("windows-1252")}
    assert run(files, "--schema", "s STRING") != 0
    assert "2.csv, line 50002" in capfd.readouterr().err
    assert store.topics() == []
    assert run({}, "--schema", "s STRING", "--encoding", "windows-1252") == 0
    assert rows(store) == [("café",), *[("x" * 99,)] * 50_000, ("über",)]


def test_sparks_reader_stores_nothing_until_a_file_is_converted_to_utf8(run, store, capfd):
    flags = ["--reader", "spark", "--schema", "`a.b` STRING, _metadata INT"]
    text = "a.b,_metadata\nplain,1\ncafé,2\n"
    files = {"1.csv": "a.b,_metadata\n\ufffd,3\n,4\n".encode(), "2 +.csv": text.encode("windows-1252")}
    assert run(files, *flags) == jobs.FAILED
    assert "2 +.csv, line 3" in capfd.readouterr().err
    assert store.topics() == []
    assert run({"2 +.csv": text.encode()}, *flags) == 0
    stored_rows = store.topic("t").read().read_all().sort_by("_metadata")
    assert stored_rows["a.b"].to_pylist() == ["plain", "café", "\ufffd", None]


def test_sparks_reader_does_not_infer_names_that_are_not_utf8(run, store, capfd):
    assert run({"1.csv": "Größe\n1\n".encode("windows-1252")}, "--reader", "spark") == jobs.FAILED
    assert "1.csv, line 1" in capfd.readouterr().err
    assert store.topics() == []


def test_replacement_character_in_a_hadoop_codec_needs_the_flag(run, store, capfd):
    flags = ["--schema", "s STRING"]
    assert run({"1.csv.deflate": zlib.compress("s\ncafé\n".encode("windows-1252"))}, *flags) == jobs.FAILED
    assert "--no-text-check" in capfd.readouterr().err
    assert store.topics() == []
    assert run({"1.csv.deflate": zlib.compress("s\ncafé\n".encode())}, *flags) == 0
    assert run({"2.csv.deflate": zlib.compress("s\n\ufffd\n".encode())}, *flags, "--no-text-check") == 0
    assert rows(store) == [("café",), ("\ufffd",)]


def test_ambiguous_values_are_read_alike_in_all_files_and_runs(run, store, tmp_path):
    flags = ["--schema", "day DATE, price DOUBLE", "--files-per-batch", "1"]
    assert run({"1.csv": b"day;price\n03/04/2024;1.250\n", "2.csv": b"day;price\n25/04/2024;0,5\n"}, *flags) == 0
    (tmp_path / "in ä%20" / "2.csv").unlink()
    assert run({"3.csv": b"day;price\n05/06/2024;2.500\n"}, *flags) == 0
    assert rows(store) == [(dt.date(2024, 4, 3), 1250), (dt.date(2024, 4, 25), 0.5), (dt.date(2024, 6, 5), 2500)]


def test_checkpoint_of_sparks_reader_continues_and_an_unclosed_quote_fails(run, store, capfd):
    flags = ["--schema", "n INT, s STRING", "--separator", "||"]
    assert run({"1.csv": b"n||s\n1||a\n"}, *flags, "--reader", "spark") == 0
    assert run({"2.csv": b'n||s\n2||"b\n3||c\n'}, *flags) == jobs.FAILED
    assert "2.csv, line 2" in capfd.readouterr().err
    assert rows(store) == [(1, "a")]
    assert run({}, *flags, "--malformed", "drop") == 0
    assert rows(store) == [(1, "a"), (3, "c")]


def test_parquet_from_pandas_in_a_directory_with_brackets(run, store):
    content = pa.BufferOutputStream()
    parquet.write_table(pa.table({"at": pa.array([0], pa.timestamp("ns", "UTC")), "__index_level_0__": [3]}), content)
    assert run({"a.parquet": content.getvalue()}, "--format", "parquet", directory="in [1]") == 0
    assert rows(store) == [(dt.datetime(1970, 1, 1, tzinfo=dt.UTC),)]


@pytest.mark.soak
@pytest.mark.exhaustive
def test_executors_do_not_need_the_jobs_modules(store, spark_home, tmp_path):
    (tmp_path / "in").mkdir()
    (tmp_path / "in" / "a.csv").write_text("zip;n\n01067;1,5\n")
    settings = ["spark.ui.enabled=false", f"spark.executor.extraJavaOptions={os.environ['SPARK_SUBMIT_OPTS']}"]
    command = [spark_home / "bin" / "spark-submit", "--master", "local-cluster[1,1,1024]"]
    command += [word for each in settings for word in ("--conf", each)]
    command += [ingest.__file__, "--store", store.path, "--files", "in", "--output", "t", "--checkpoint", "c"]
    environment = os.environ | {"PYSPARK_PYTHON": sys.executable, "SPARK_LOCAL_IP": "127.0.0.1", "PYTHONPATH": ""}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-5000:]
    assert rows(store) == [("01067", 1.5)]
