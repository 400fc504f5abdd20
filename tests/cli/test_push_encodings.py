"""`jjq push` stores nothing from files that are not in their encoding, and stops a pipe at such a byte."""

import gzip
import json

import pytest

from tests.support.cli import Cli
from tests.support.pushed import values
from tests.support.shared import wait_until

pytestmark = pytest.mark.sampled(12, fast=1)

ROW_COUNT = 3000
SMALL_BATCHES = ("--batch-bytes", "4KB")
WESTERN = ("--encoding", "windows-1252")
LINES = {"csv": "{}\n", "jsonl": '{{"value": "{}"}}\n', "txt": "{}\n"}


def write_files(cli: Cli, suffix: str) -> list[str]:
    """Write a valid file, and a compressed one whose last line is not UTF-8. Return their names."""
    header = "value\n" if suffix == "csv" else ""
    line = LINES[suffix].format
    (cli.directory / f"a.{suffix}").write_text(header + line("first"))
    text = header + line("a plain row") * ROW_COUNT + line("café")
    (cli.directory / f"b.{suffix}.gz").write_bytes(gzip.compress(text.encode("windows-1252")))
    return [f"a.{suffix}", f"b.{suffix}.gz"]


def stored_rows(cli: Cli) -> list[dict[str, object]]:
    with cli.open() as store:
        return store.topic("t").read().read_all().to_pylist()


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize("suffix", LINES)
def test_late_byte_in_the_last_file_stores_nothing(cli: Cli, suffix: str) -> None:
    files = write_files(cli, suffix)
    cli.run("topic", "create", "t", "--column", "value:string")
    message = cli.error("push", "t", *files, *SMALL_BATCHES)
    assert f"{files[1]}, line {ROW_COUNT + 1 + (suffix == 'csv')}:" in message
    assert stored_rows(cli) == []
    cli.run("push", "t", *files, *WESTERN)
    assert [row["value"] for row in stored_rows(cli)] == ["first", *["a plain row"] * ROW_COUNT, "café"]


@pytest.mark.parametrize(
    ("suffix", "flags"), [("csv", ()), ("jsonl", ("--from-export",)), ("txt", ("--column", "value:string"))]
)
def test_refused_file_creates_no_topic(cli: Cli, suffix: str, flags: tuple[str, ...]) -> None:
    assert " ".join(WESTERN) in cli.error("push", "t", *write_files(cli, suffix), "--create", *flags)
    with cli.open() as store:
        assert store.topics() == []


@pytest.mark.parametrize("remedy", ["by itself", "convert", "repair"])
def test_each_remedy_in_the_error_keeps_the_utf8_text(cli: Cli, remedy: str) -> None:
    cli.run("topic", "create", "t", "--column", "value:string")
    (cli.directory / "a.csv").write_bytes("value\nMüller\n".encode())
    refused_file = cli.directory / "b.csv"
    first_encoding = "utf-8" if remedy == "repair" else "windows-1252"
    refused_file.write_bytes("value\nJosé\n".encode(first_encoding) + b"Zo\xeb\n")
    message = cli.error("push", "t", "a.csv", "b.csv")
    assert remedy in message
    assert "all files" in message
    if remedy == "by itself":
        cli.run("push", "t", "a.csv")
        cli.run("push", "t", "b.csv", *WESTERN)
    else:
        refused_file.write_bytes("value\nJosé\nZoë\n".encode())
        cli.run("push", "t", "a.csv", "b.csv")
    assert [row["value"] for row in stored_rows(cli)] == ["Müller", "José", "Zoë"]


@pytest.mark.slow
def test_only_the_binary_columns_of_a_csv_file_take_any_bytes(cli: Cli) -> None:
    cli.run("topic", "create", "t", "--column", "data:binary", "--column", "name:string")
    content = b"data,name\n" + b"\xff,a plain row\n" * 10_000
    (cli.directory / "in.csv").write_bytes(content + b"x,caf\xe9\n")
    assert "line 10002:" in cli.error("push", "t", "in.csv", *SMALL_BATCHES)
    assert stored_rows(cli) == []
    (cli.directory / "in.csv").write_bytes(content)
    cli.run("push", "t", "in.csv")
    assert stored_rows(cli) == [{"data": b"\xff", "name": "a plain row"}] * 10_000


def test_lines_for_a_topic_without_a_schema_are_any_bytes(cli: Cli) -> None:
    (cli.directory / "in.txt").write_bytes(b"a\0b\0\ncaf\xe9\n")
    cli.run("push", "t", "in.txt", "--create", "--format", "lines")
    assert values(cli, "t") == [b"a\0b\0", b"caf\xe9"]


@pytest.mark.slow
def test_pipe_stops_at_the_byte_and_reports_what_was_written(cli: Cli) -> None:
    cli.run("topic", "create", "t", "--column", "value:string")
    with cli.start("push", "t", "--json") as process:
        assert process.stdin is not None
        process.stdin.write(b"a\nb\n")
        process.stdin.flush()
        wait_until(lambda: stored_rows(cli))
        _, errors = process.communicate(b"caf\xe9\nlater\n")
    error = json.loads(errors)["error"]
    assert process.returncode == 1
    assert "line 3:" in error["message"]
    assert error["details"]["written_count"] == 2
    assert stored_rows(cli) == [{"value": "a"}, {"value": "b"}]
