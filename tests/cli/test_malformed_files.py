"""Files that pyarrow would misread or crash on: unbalanced quotes and deeply nested JSON."""

import json

import pytest

from tests.support.cli import Cli

pytestmark = [pytest.mark.sampled(fast=2), pytest.mark.embedded]

BAD_QUOTES = {
    "never closed": '1,"Untitled\n2,b\n3,c\n',
    "truncated": '1,"Untit',
    "closed by a later field": '1,"Untitled\n2,b\n3,"c"\n',
    "text after the quote": '1,"Rain" live\n',
    "longer than a block": '1,"Untitled\n' + "2,b\n" * 4_000_000,
}
DEEP_JSON = {
    "arrays": '{"a":' + "[" * 100_000 + "]" * 100_000 + "}",
    "objects": '{"a":' * 100_000 + "1" + "}" * 100_000,
    "unknown column": '{"b":' + "[" * 100_000 + "]" * 100_000 + "}",
    "unclosed": '{"a":' + "[" * 100_000,
    "across lines": '{"a":\n' * 100_000 + "{}" + "}" * 100_000,
    "brackets in names": '{"\\"}":' * 100_000 + "1" + "}" * 100_000,
    "within Python's limit": '{"a":' + "[" * 800 + "]" * 800 + "}",
}


def rows(cli: Cli) -> list[dict[str, object]]:
    with cli.open() as store:
        return store.topic("t").read().read_all().to_pylist()


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(("name", "delimiter"), [("in.csv", ","), ("in.tsv", "\t")])
@pytest.mark.parametrize("case", BAD_QUOTES)
def test_unbalanced_quote_is_refused_with_its_line(cli: Cli, case: str, name: str, delimiter: str) -> None:
    (cli.directory / name).write_text(("id,title\n" + BAD_QUOTES[case]).replace(",", delimiter))
    cli.run("topic", "create", "t", "--column", "id:int64", "--column", "title:string")
    assert f"{name}, line 2:" in cli.error("push", "t", name)
    assert f"{name}, line 2:" in cli.error("topic", "create", "u", "--schema-from", name)
    assert rows(cli) == []


def test_valid_quotes_are_accepted(cli: Cli) -> None:
    cli.run("topic", "create", "t", "--column", "id:int64", "--column", "title:string")
    text = '\ufeff"id";"title"\r\n1;"a\nb"\r\n2;12" single\r\n3;"""Rain"" live"'
    cli.run("push", "t", "--format", "csv", stdin=text)
    assert [row["title"] for row in rows(cli)] == ["a\nb", '12" single', '"Rain" live']


@pytest.mark.slow
@pytest.mark.parametrize("case", DEEP_JSON)
@pytest.mark.sampled(3)
def test_deep_json_is_refused(cli: Cli, case: str) -> None:
    (cli.directory / "in.jsonl").write_text(DEEP_JSON[case] + "\n")
    assert "in.jsonl, line " in cli.error("topic", "create", "t", "--schema-from", "in.jsonl")
    cli.run("topic", "create", "t", "--column", "a:list<int64>")
    assert "in.jsonl, line 1" in cli.error("push", "t", "in.jsonl")
    assert rows(cli) == []


@pytest.mark.slow
def test_storable_nesting_and_brackets_in_text_are_accepted(cli: Cli) -> None:
    row = {"text": '\\"' + "[" * 200, "a": json.loads("[" * 59 + "1" + "]" * 59)}
    (cli.directory / "in.jsonl").write_text((json.dumps(row) + "\n") * 2)
    cli.run("topic", "create", "t", "--schema-from", "in.jsonl")
    cli.run("push", "t", "in.jsonl")
    assert rows(cli) == [row, row]
