"""Inspection of CSV files by `ingest.py` before Spark starts."""

import gzip
import json
import os
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jjq
from pyspark_jjq import jobs
from pyspark_jjq.jobs import csv_headers
from spark_jobs import ingest
from tests.support.unreadable import denied

COLUMNS = ["carrier", "delay"]


@pytest.fixture
def files(tmp_path: Path) -> Path:
    (tmp_path / "files").mkdir()
    return tmp_path / "files"


def refusal(files: Path, checkpoint: str = "nowhere", separator: str = ",") -> str:
    """Return the error for a mismatched header, or an empty string if the check passes."""
    try:
        csv_headers.require_header(files, separator, checkpoint, COLUMNS, "topic 't'")
    except jobs.Refused as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("carrier,delay\n", ""),
        ('\ufeffCarrier,"DELAY"\r\n1,2\r\n', ""),
        ("", ""),
        ("\n\n", ""),
        ("carrier\n", "lacks delay; the columns"),
        ("carrier,delay,dest\n", "extra columns dest; the columns of topic 't' are carrier, delay;"),
        ("carrier,dalay\n", "lacks delay and has the extra columns dalay;"),
        ("carrier, delay\n", "lacks delay and has the extra columns ' delay';"),
        ("delay,carrier\n", "in another order;"),
        ("carrier,delay,delay\n", "names a column twice;"),
        ("carrier;delay\n", "lacks carrier, delay and has the extra columns carrier;delay (is ',' the --separator?);"),
        (",".join(map(str, range(20))), "columns 0, 1, 2, 3, 4, 5, 6, 7 and 12 more;"),
    ],
)
def test_header_mismatch_is_described_in_one_line(files: Path, text: str, message: str) -> None:
    (files / "1.csv").write_text(text, newline="")
    found = refusal(files)
    assert message in found
    assert (not message) == (not found)
    assert "\n" not in found


def test_header_check_uses_the_separator_and_reads_compressed_files(files: Path) -> None:
    (files / "1.csv.gz").write_bytes(gzip.compress(b"carrier\tdelay\n"))
    assert refusal(files, separator="\t") == refusal(files, separator="\\t") == ""
    assert "1.csv.gz lacks" in refusal(files)
    assert refusal(files, separator="||") == ""  # Python's reader takes one character
    (files / "1.csv.gz").write_bytes(gzip.compress(b"carrier\n")[:12])
    assert refusal(files) == ""


def test_header_check_uses_the_oldest_unread_visible_file(files: Path, tmp_path: Path) -> None:
    for age, name in enumerate(("new.csv", "old.csv", "read before%.csv", "_hidden.csv", ".hidden.csv", "x._COPYING_")):
        (files / name).write_text(f"{name.partition('.')[0]}\n")
        os.utime(files / name, (1000 - age, 1000 - age))
    log = tmp_path / "checkpoint" / "sources" / "0"
    log.mkdir(parents=True)
    entry = {"path": (files / "read before%.csv").as_uri(), "timestamp": 1, "batchId": 0}
    (log / "0").write_text(f"v1\n{json.dumps(entry)}\n")
    assert f"{files}/old.csv lacks" in refusal(files, str(tmp_path / "checkpoint"))
    assert "read before%.csv lacks" in refusal(files)
    # Unclear cases are left to Spark.
    assert refusal(files, "s3a://bucket/checkpoint") == ""
    (log / "1").write_text("v1\nnot as it is written\n")
    assert refusal(files, str(tmp_path / "checkpoint")) == ""
    (files / "year=2013").mkdir()
    assert refusal(files) == ""


def test_ingest_refuses_in_one_line_before_spark_is_started(
    files: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def started(*_: Any) -> Any:
        raise AssertionError("Spark was started")

    monkeypatch.setattr(jobs, "session", started)
    with jjq.open(tmp_path / "store") as store:
        store.create_topic("t", schema=pa.schema([("carrier", pa.string()), ("delay", pa.int32())]))
    (files / "1.csv").write_text("carrier,dest\n")
    words = [
        "--store",
        str(tmp_path / "store"),
        "--files",
        str(files),
        "--output",
        "t",
        "--checkpoint",
        str(tmp_path / "c"),
    ]
    assert jobs.run("ingest", lambda: ingest.main(words)) == jobs.REFUSED
    message = capsys.readouterr().err
    assert message.count("\n") == 1
    assert f"{files}/1.csv" in message
    assert "--drop dest" in message
    for more in (["--format", "json"], ["--format", "parquet"]):
        with pytest.raises(AssertionError, match="Spark was started"):
            ingest.main([*words, *more])


def test_unreadable_checkpoint_is_not_taken_for_a_new_one(files, tmp_path):
    (files / "a.csv").write_text("other,columns\n")
    (tmp_path / "checkpoint").mkdir()
    assert csv_headers.next_file(files, str(tmp_path / "checkpoint")) == files / "a.csv"
    with denied(tmp_path / "checkpoint"):
        assert csv_headers.next_file(files, str(tmp_path / "checkpoint")) is None
