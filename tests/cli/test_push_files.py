"""`jjq push` with several files and with --create."""

import gzip
import json

import pytest

from tests.support.cli import Cli
from tests.support.pushed import records, values

pytestmark = pytest.mark.sampled(fast=1)


@pytest.mark.slow
def test_create_infers_from_all_files_and_reuses_an_existing_topic(cli: Cli) -> None:
    (cli.directory / "a.csv").write_text("code;n\n01;1\n")
    (cli.directory / "b.json.gz").write_bytes(gzip.compress(b'[{"n": 2, "late": true}]'))
    result = cli.json("push", "t", "a.csv", "b.json.gz", "--create", "--column", "n:int8")
    assert (result["created"], result["schema"]) == (True, {"code": "string", "n": "int8", "late": "bool"})
    assert cli.json("push", "t", "a.csv", "--create")["created"] is False
    assert [tuple(row.values()) for row in records(cli, "t")] == [("01", 1, None), (None, 2, True), ("01", 1, None)]


@pytest.mark.embedded
def test_create_from_a_pipe(cli: Cli) -> None:
    assert "string" in cli.text("push", "t", "--create", stdin='{"a": "x"}\n')
    cli.run("push", "t", "--create", stdin='{"a": "y"}\n')
    assert records(cli, "t") == [{"a": "x"}, {"a": "y"}]
    cli.run("push", "plain", "--create", stdin="hello\n")
    assert values(cli, "plain") == [b"hello"]


@pytest.mark.slow
@pytest.mark.embedded
def test_no_topic_is_created_for_bad_input(cli: Cli) -> None:
    assert "--date-format" in cli.error("push", "t", "--create", stdin="n,day\n1,01/02/2020\n")
    assert "'m'" in cli.error("push", "t", "--create", "--key", "m", stdin='{"n": 1}', code=2)
    assert cli.json("topic", "list") == []


@pytest.mark.slow
def test_failed_load_reports_what_each_file_contributed(cli: Cli) -> None:
    cli.run("topic", "create", "t", "--column", "n:int64")
    files = {"a.csv": "n\n1\n2\n", "b.csv": "n\n" + "3\n" * 20 + "x\n", "c.csv": "n\n4\n"}
    for name, text in files.items():
        (cli.directory / name).write_text(text)
    cli.error("push", "t", "a.csv", "missing.csv")
    assert "b.csv, line 22" in cli.error("push", "t", *files, "--atomic")
    assert records(cli, "t") == []
    error = json.loads(cli.run("push", "t", *files, "--batch-bytes", "16", "--json", code=1).stderr)["error"]
    written = len(records(cli, "t"))
    assert error["details"]["written_count"] == written > 2
    assert error["details"]["files"] == [
        {"file": "a.csv", "records": 2, "complete": True},
        {"file": "b.csv", "records": written - 2, "complete": False},
    ]


@pytest.mark.slow
@pytest.mark.embedded
def test_create_with_a_key_says_that_it_declares_none(cli: Cli) -> None:
    advice = cli.run("push", "t", "--create", "--key", "n", stdin='{"n": 1}', said=True).stderr
    cli.run("topic", "create", "keyed", "--column", "n:int64", "--key", "n")
    cli.run("push", "keyed", "--create", "--key", "n", stdin='{"n": 1}')
    with cli.open() as store:
        assert (bool(store.topic("t").key), store.topic("keyed").key) == (False, ("n",))
    cli.run(*advice.split("`")[1].replace("COLUMN", "n").split()[1:])
    assert cli.lines("get", "t", "1", "--json")[0]["value"] == {"n": 1}
