"""`jjq sql`."""

import pytest
from pyarrow import parquet

from tests.support.cli import Cli

pytestmark = pytest.mark.sampled(1)


@pytest.mark.slow
def test_result_is_printed_or_exported(cli: Cli) -> None:
    cli.run("topic", "create", "t", "--column", "id:int64", "--column", "name:string", "--key", "id")
    with cli.open() as store:
        store.topic("t").push_many([{"id": 1, "name": "old"}, {"id": 1, "name": "=\x1b"}])
    assert cli.text("sql", "FROM t").split() == ["id", "name", "1", "=\\x1b"]
    assert cli.json("sql", "SELECT sum(id) AS n, INTERVAL 1 DAY AS i FROM changes.t") == {"n": 2, "i": "1 day"}
    assert cli.text("sql", "FROM t", "--format", "csv", said=True).splitlines()[1] == '1,"\'=\x1b"'
    assert cli.json("sql", "FROM t", "t.parquet")["records"] == 1
    cli.error("sql", "SELECT 1", "t.parquet", code=2)
    assert parquet.read_table(cli.directory / "t.parquet").to_pylist() == [{"id": 1, "name": "=\x1b"}]
    long = cli.run("sql", "FROM range(1001)", said=True)
    assert (len(long.stdout.splitlines()), "--format" in long.stderr) == (1001, True)


@pytest.mark.slow
def test_types_that_the_formats_lack_are_written_as_text(cli: Cli) -> None:
    cli.run("topic", "create", "t")
    texts = {
        "uhugeint": str(2**128 - 1),
        "bignum": "12",
        "bit": "101",
        "timetz": "10:00:00+02",
        "variant": "a",
        "geometry": "POINT (1 2)",
        "union(a text)": "a",
        "struct(a interval[])": "{'a': [1 day]}",
    }
    columns = ", ".join(f'$${text}$$::{kind} AS "{kind}"' for kind, text in texts.items())
    cli.run("sql", f"SELECT {columns}, [1] AS kept", "t.parquet")
    assert parquet.read_table(cli.directory / "t.parquet").to_pylist() == [{**texts, "kept": [1]}]


def test_failed_query_leaves_no_file(cli: Cli) -> None:
    cli.run("topic", "create", "t", "--column", "id:int64")
    assert "jjq topic delete-rows" in cli.error("sql", "DELETE FROM t", code=2)
    cli.error("sql", "SELECT id, id FROM t", "out.csv", code=2)
    late = "SELECT if(range < 900000, range, error('too far')) AS n FROM range(1000000)"
    message = cli.error("sql", late, "out.csv")
    assert "too far" in message
    assert "internal" not in message
    assert not (cli.directory / "out.csv").exists()
