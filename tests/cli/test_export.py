"""`jjq export`."""

import csv
import io

import pyarrow as pa
import pytest
from pyarrow import parquet

from jjq.cli import export, main
from tests.support.cli import Cli
from tests.support.loading import load
from tests.support.pushed import ROWS, SCHEMA

pytestmark = pytest.mark.sampled(4, fast=1)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", ["out.parquet", "out.jsonl.zst", "out.csv.gz", "out.tsv"])
def test_round_trip(cli: Cli, name: str) -> None:
    with cli.open() as store:
        store.create_topic("t", schema=SCHEMA).push_many(ROWS)
    assert cli.json("export", "t", name)["records"] == len(ROWS)
    found, expected = (
        load(cli.directory / name, None, SCHEMA, null=[""], keep_empty_rows=True),
        pa.Table.from_pylist(ROWS, SCHEMA),
    )
    kept = [field.name for field in SCHEMA if "sv" not in name or field.type != pa.binary()]
    assert found.select(kept).to_pylist() == expected.select(kept).to_pylist()


@pytest.mark.slow
def test_range_and_metadata(cli: Cli) -> None:
    with cli.open() as store:
        store.create_topic("t").push_many([b"a", b"\xff", b"c"])
    found = cli.lines("export", "t", "--start", "1", "--end", "2", "--metadata", "offset")
    assert found == [{"value": {"base64": "/w=="}, "_offset": 1}]
    cli.run("export", "t", "empty.parquet", "--start", "latest", "--metadata", "none")
    assert parquet.read_table(cli.directory / "empty.parquet").to_pydict() == {"value": []}


@pytest.mark.embedded
def test_csv_text_cannot_become_a_formula(cli: Cli) -> None:
    texts = ["=1+1", "+1", "-x", "@a", "\tx", " =1", "＝1"]
    with cli.open() as store:
        topic = store.create_topic("t", schema=pa.schema({"=s": pa.string(), "b": pa.binary(), "n": pa.int8()}))
        topic.push_many([{"=s": text, "b": text.encode(), "n": -1} for text in [*texts, "a=b"]])
    for flags, prefix in (((), "'"), (("--raw",), "")):
        written = cli.text("export", "t", "--format", "csv", *flags, said=not flags)
        rows = [[prefix + text, prefix + text, "-1"] for text in texts]
        assert list(csv.reader(io.StringIO(written))) == [[prefix + "=s", "b", "n"], *rows, ["a=b", "a=b", "-1"]]


def test_only_a_complete_export_replaces_a_file(store, tmp_path, monkeypatch) -> None:
    def interrupt(*_: object):
        raise KeyboardInterrupt

    store.create_topic("t").push(b"a")
    path = tmp_path / "out.jsonl"
    path.write_text("old")
    command = ["export", "t", str(path), "--store", str(store.path), "--metadata", "none"]
    assert main(command) == 2
    with monkeypatch.context() as patch:
        patch.setattr(export, "json_lines", interrupt)
        assert main([*command, "--overwrite"]) == 130
    assert (path.read_text(), list(tmp_path.glob(".jjq*"))) == ("old", [])
    assert main([*command, "--overwrite"]) == 0
    assert path.read_text() == '{"value":"a"}\n'


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("kind", ["string", "binary"])
def test_single_text_column_keeps_its_nulls_in_a_raw_export(cli: Cli, kind: str) -> None:
    schema = pa.schema({"v": kind})
    rows = pa.table({"v": [None, "a", None, "", " ", None]}).cast(schema)
    with cli.open() as store:
        store.create_topic("t", schema=schema).push_table(rows)
    cli.run("export", "t", "out.csv", "--raw")
    assert load(cli.directory / "out.csv", None, schema, null=[""], keep_empty_rows=True) == rows
    assert "--raw" in cli.run("export", "t", "--format", "csv", said=True).stderr


RECORDS = [
    (b"a", b'{"x": "q\\"\\n"}'),
    (b"b", b"two\r\nlines, \xc3\xa9"),
    (b"", b""),
    (None, b"NA"),
    (b"-1", b"=1"),
    (b"a", None),
]


def records(cli: Cli, topic: str, *metadata: str) -> list:
    with cli.open() as store:
        table = store.topic(topic).read(metadata=["_key", *metadata]).read_all()
    return [(row["_key"], row["value"], *(row[name] for name in metadata)) for row in table.to_pylist()]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", ["out.parquet", "out.jsonl", "out.csv.gz", "out.tsv"])
def test_topic_without_a_schema_loads_back(cli: Cli, name: str) -> None:
    with cli.open() as store:
        topic = store.create_topic("t")
        for key, value in RECORDS if "sv" in name else [*RECORDS, (b"\xff", b"\xfe\0")]:
            topic.push(value, key=key, headers={"h": b"\xff"} if key else None)
        store.create_topic("timed", timestamps="producer")
    cli.run("export", "t", name, "--raw", "--metadata", "all")
    cli.run("push", "timed", name, *(["--from-export"] if "json" in name else []))
    assert records(cli, "timed", "_timestamp", "_headers") == records(cli, "t", "_timestamp", "_headers")
    cli.run("export", "t", name, "--raw", "--overwrite")
    assert "--from-export" in cli.error("push", "new", name, "--create")
    assert "timestamps" in cli.run("push", "new", name, "--create", "--from-export", "--atomic", said=True).stderr
    assert records(cli, "new") == records(cli, "t")


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("file_format", ["json", "csv", "parquet"])
def test_loaded_keys_are_in_their_partitions(cli: Cli, file_format: str) -> None:
    with cli.open() as store:
        keys = [b"%d" % number for number in range(20)]
        store.create_topic("t", partitions=4).push_many(keys, keys=keys)
        store.create_topic("copy", partitions=4)
    cli.run("export", "t", "out", "--format", file_format, "--metadata", "key")
    cli.run("push", "copy", "--from-export", stdin=(cli.directory / "out").read_bytes())
    assert records(cli, "copy", "_partition") == records(cli, "t", "_partition")


@pytest.mark.slow
@pytest.mark.embedded
def test_export_that_cannot_be_recognised_or_restored_is_reported(cli: Cli) -> None:
    with cli.open() as store:
        store.create_topic("t").push_many([b"=1", b"\xff"], keys=[b"a", b"b"])
        store.create_topic("copy")
        store.create_topic("typed", schema={"value": str})
    lines = cli.text("export", "t")
    for flags in ([], ["--format", "json"]):
        assert "--from-export" in cli.run("push", "copy", *flags, stdin=lines, said=True).stderr
    cli.run("push", "copy", "--format", "lines", stdin=lines)
    assert records(cli, "copy") == [(None, line) for line in lines.encode().splitlines()] * 3
    cli.error("push", "typed", "--from-export", stdin=lines, code=2)
    cli.error("push", "copy", "--from-export", stdin="hello\n", code=2)
    cli.run("export", "t", "all.csv", said=True)
    assert "line 3" in cli.error("push", "copy", "all.csv")
    cli.run("export", "t", "first.csv", "--end", "1", said=True)
    before = records(cli, "copy")
    assert "--raw" in cli.error("push", "copy", "first.csv")
    cli.run("export", "t", "raw.csv", "--end", "1", "--raw")
    cli.run("push", "copy", "raw.csv", said=True)
    assert records(cli, "copy") == [*before, (b"a", b"=1")]


@pytest.mark.slow
def test_where_selects_rows(cli: Cli) -> None:
    with cli.open() as store:
        store.create_topic("t", schema={"n": int}).push_many([{"n": n} for n in range(4)])
    assert cli.lines("export", "t", "--where", "n IN (1, 3)") == [{"n": 1}, {"n": 3}]


@pytest.mark.parametrize("name", ["out.jsonl", "out.parquet"])
def test_progress_is_shown_unless_the_rows_go_to_the_terminal(store, tmp_path, capsys, monkeypatch, name) -> None:
    store.create_topic("t").push_many([b"a"] * 100)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    command = ["export", "t", "--start", "30", "--store", str(store.path)]
    assert main([*command, str(tmp_path / name)]) == 0
    bar = capsys.readouterr().err
    assert "70 rows" in bar
    assert "100%" in bar
    assert main(command) == 0
    assert capsys.readouterr().err == ""
