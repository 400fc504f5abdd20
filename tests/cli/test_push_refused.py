"""Input that `jjq push` refuses, in every format."""

import gzip

import pyarrow as pa
import pytest

from tests.support.cli import Cli
from tests.support.pushed import records, values

pytestmark = pytest.mark.sampled(12, fast=1)

RAW_CASES: dict[str, tuple[list[str], bytes, int, str]] = {
    "no such topic": (["raww"], b"", 1, "did you mean 'raw'"),
    "no such file": (["raw", "nothing.csv"], b"", 1, "No such file"),
    "a value for a file": (["raw", '{"a": 1}'], b"", 1, "echo VALUE | jjq push"),
    "a long value for a file": (["raw", "x" * 5000], b"", 1, "cannot read xxx"),
    "a long value for a topic": (["x" * 5000], b"", 2, "'xxx"),
    "a truncated archive": (["raw", "packed.csv.gz"], b"", 1, "packed.csv.gz"),
    "a store": (["raw", "store"], b"", 1, "--store"),
    "no such format": (["raw", "--format", "xml"], b"", 2, "'xml'"),
    "no such partition": (["raw", "--partition", "9"], b"x\n", 2, "partitions 0 to 0"),
    "a key of lines": (["raw", "--key", "k"], b"x\n", 2, "lines have no columns"),
    "not JSON": (["raw", "--format", "json"], b'{"a": 1}\n\n{"a": \n', 1, "standard input, line 3:"),
    "JSON that is not UTF-8": (["raw", "--format", "json"], b'"\x81"\n', 1, "line 1:"),
    "JSON with a name twice": (
        ["raw", "--format", "json"],
        b'{"a": 1}\n{"a": 1, "a": 2}\n',
        1,
        "line 2: invalid JSON: the key 'a'",
    ),
    "a key that is missing": (
        ["raw", "--format", "json", "--key", "k"],
        b'{"k":1}\n{}\n',
        1,
        "line 2:",
    ),
    "a key that is no text": (["raw", "--format", "json", "--key", "k"], b'{"k":[]}\n', 1, "cannot be a key"),
    "CSV with columns": (["raw", "--format", "csv"], b"a,b\n1,2\n", 1, "value"),
    "an empty CSV": (["raw", "--format", "csv"], b"", 1, "empty"),
    "empty Parquet": (["raw", "--format", "parquet"], b"", 1, "standard input"),
    "a writer without a batch": (["raw", "--writer", "w"], b"x\n", 2, "--batch"),
    "a bad writer": (["raw", "--writer", "../w", "--batch", "1"], b"x\n", 2, "'../w'"),
    "a bad size": (["raw", "--batch-bytes", "lots"], b"x\n", 2, "'lots'"),
    "a header without a value": (["raw", "--header", "source"], b"x\n", 2, "'source'"),
    "a header without a name": (["raw", "-H", "=web"], b"x\n", 2, "'=web'"),
    "headers that are too long": (["raw", "-H", f"a={'x' * 5000}"], b"x\n", 1, "4,096"),
    "a line that is too long": (["raw"], b"x" * 5000 + b"\n", 1, "5,000 bytes"),
    "a time that the broker gives": (["raw", "--timestamp", "at"], b"x\n", 2, "'at'"),
}
COLUMN_CASES: dict[str, tuple[list[str], bytes, int, str]] = {
    "lines": (["cols"], b"x\n", 2, "--format"),
    "JSON that is no object": (["cols", "--format", "json"], b"[1]\n", 1, "line 1:"),
    "an unknown field": (["cols", "--format", "json"], b'{"i": 1, "jj": 2}\n', 1, "'jj'"),
    "a number that is none": (["cols", "--format", "json"], b'{"i": NaN}\n', 1, "use null"),
    "a field twice": (
        ["cols", "--format", "json"],
        b'{"i": 1}\n{"i": null, "i": 2}\n',
        1,
        "line 2: invalid JSON: the key 'i'",
    ),
    "a field of another type": (["cols", "--format", "json"], b'{"i": 1}\n{"i": "x"}\n', 1, "line 2: column 'i'"),
    "a number that does not fit": (["cols", "--format", "json"], b'{"i": 3000000000}\n', 1, "line 1: column 'i'"),
    "a date that is none": (["cols", "--format", "json"], b'{"day": "someday"}\n', 1, "column 'day'"),
    "a key that is no column": (["cols", "--format", "json", "--key", "k"], b'{"i": 1}\n', 2, "'k'"),
    "a CSV value of another type": (["cols", "--format", "csv"], b"i\n1\nx\n", 1, "line 3: column 'i'"),
    "a CSV value under a quoted name": (
        ["cols", "--format", "csv", "--delimiter", ";"],
        b'\xef\xbb\xbf"day";"i"\n;1\n2;3\n',
        1,
        "line 3: column 'day'",
    ),
    "a CSV value without a header": (
        ["cols", "--format", "csv", "--no-header"],
        b"1,\n2,x\n",
        1,
        "line 2: column 'day'",
    ),
    "a CSV day of the year 0": (
        ["cols", "--format", "csv"],
        b"i,day\n1,2013-01-01\n2,0000-12-31\n",
        1,
        "line 3: column 'day'",
    ),
    "a day of the year 0": (
        ["cols", "--format", "json"],
        b'{"i": 1}\n{"day": "0000-12-31"}\n',
        1,
        "line 2: column 'day' takes date32[day]: '0000-12-31'",
    ),
    "a CSV row that is short": (["cols", "--format", "csv"], b"i,day\n1\n", 1, "line 2:"),
    "several of them": (["cols", "--format", "csv"], b"jj,i,kk\n1,2,3\n", 1, "no columns 'jj', 'kk'; its columns are "),
    "an unknown CSV column": (["cols", "--format", "csv"], b"i,jj\n1,2\n", 1, "'jj'"),
    "an object of Python": (
        ["cols", "--format", "json"],
        b"{'i': 1}\n",
        1,
        "line 1:",
    ),
    "a CSV column twice": (["cols", "--format", "csv"], b"i,i\n1,2\n", 1, "'i_2'"),
    "a bad delimiter": (["cols", "--format", "csv", "--delimiter", "::"], b"i\n1\n", 2, "one character"),
    "a file that is no Parquet": (["cols", "in.csv", "--format", "parquet"], b"", 1, "in.csv"),
}


@pytest.mark.parametrize(("arguments", "stdin", "code", "says"), RAW_CASES.values(), ids=RAW_CASES.keys())
@pytest.mark.on_disk
@pytest.mark.sampled(6)
def test_invalid_input_for_a_topic_without_a_schema(
    cli: Cli, arguments: list[str], stdin: bytes, code: int, says: str
) -> None:
    with cli.open() as store:
        store.create_topic("raw", max_record_bytes=4096)
    (cli.directory / "packed.csv.gz").write_bytes(gzip.compress(b"value\na\n")[:15])
    assert says in cli.error("push", *arguments, stdin=stdin, code=code)
    assert values(cli, "raw") == []


@pytest.mark.parametrize(("arguments", "stdin", "code", "says"), COLUMN_CASES.values(), ids=COLUMN_CASES.keys())
def test_invalid_input_for_a_topic_with_a_schema(
    cli: Cli, arguments: list[str], stdin: bytes, code: int, says: str
) -> None:
    with cli.open() as store:
        store.create_topic("cols", schema=pa.schema([("i", pa.int32()), ("day", pa.date32())]))
    (cli.directory / "in.csv").write_text("i\n1\n")
    assert says in cli.error("push", *arguments, stdin=stdin, code=code)
    assert records(cli, "cols") == []
