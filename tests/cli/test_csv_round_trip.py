"""An overwrite from a CSV export keeps the cells, or is refused."""

import pyarrow as pa
import pytest

OVERWRITE = "topic", "overwrite", "t", "t.csv", "--yes"


def create(cli, columns):
    with cli.open() as store:
        store.create_topic("t", schema=pa.table(columns).schema).push_table(pa.table(columns))


def stored(cli):
    with cli.open() as store:
        return store.topic("t").read().read_all().to_pydict()


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "columns",
    [
        {"id": [1, 2, 3], "code": ["+47", "'+47", "@desk"]},
        {"id": [1, 2, None], "note": [None, "", None]},
        {"id": [1, 2], "score": [float("nan"), None]},
        {"only": ["a", "", None]},
    ],
)
def test_cells_altered_by_an_export_are_refused_and_survive_with_raw(cli, columns):
    create(cli, columns)
    cli.run("export", "t", "t.csv", said="code" in columns or "only" in columns)
    assert "--raw" in cli.run(*OVERWRITE, code=2, said=True).stderr
    assert repr(stored(cli)) == repr(columns)
    cli.run("export", "t", "t.csv", "--raw", "--overwrite")
    cli.run(*OVERWRITE, "--raw")
    assert repr(stored(cli)) == repr(columns)


def test_binary_values_are_refused_from_csv_and_survive_json(cli):
    create(cli, columns := {"id": [1], "photo": [b"\xff"]})
    cli.run("export", "t", "t.csv", "--raw")
    cli.error(*OVERWRITE, "--raw", code=2)
    cli.run("export", "t", "t.jsonl")
    cli.run("topic", "overwrite", "t", "t.jsonl", "--yes")
    assert stored(cli) == columns


@pytest.mark.slow
def test_cells_that_no_export_has_changed_need_no_flag(cli):
    create(cli, {"id": [1], "code": ["a"]})
    (cli.directory / "t.csv").write_text("id,code\n1,'+47\n2,\n")
    cli.run(*OVERWRITE)
    assert stored(cli)["code"] == ["'+47", ""]
