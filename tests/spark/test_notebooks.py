"""The notebooks run from top to bottom, in any directory, and leave nothing behind.

With JJQ_SAVE_NOTEBOOKS=1, each notebook that passes is saved with its new outputs.
"""

import json
import os
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pyspark.sql import SparkSession

from tests.support.notebooks import NOTEBOOKS, execute, load, save

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def errors_only(spark: SparkSession) -> Iterator[SparkSession]:
    """The session, restored afterwards because a notebook may change its log level."""
    yield spark
    spark.sparkContext.setLogLevel("ERROR")


@pytest.mark.timeout(600)
@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
@pytest.mark.exhaustive
def test_a_notebook_runs_from_top_to_bottom_and_ends_clean(
    path: Path, errors_only: SparkSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MPLBACKEND", "agg")
    temporary = Path(tempfile.gettempdir())
    before = set(temporary.glob("jjq-*"))
    earlier_queries = {query.runId for query in errors_only.streams.active}  # the session is shared
    names: dict[str, Any] = {"__name__": "__main__"}
    executed = execute(path, names)
    assert "spark" in names
    assert {query.runId for query in errors_only.streams.active} <= earlier_queries
    assert not names["directory"].exists()
    assert set(temporary.glob("jjq-*")) == before
    assert not list(tmp_path.iterdir())
    if os.environ.get("JJQ_SAVE_NOTEBOOKS") == "1":
        save(path, executed)


def test_notebooks_match_the_documented_list() -> None:
    page = (ROOT / "docs" / "guides" / "jobs.md").read_text(encoding="utf-8")
    assert NOTEBOOKS
    assert [path.name for path in NOTEBOOKS if f"(../../notebooks/{path.name})" not in page] == []


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_saved_notebook_is_valid_small_and_clean(path: Path) -> None:
    notebook = load(path)
    assert (notebook["nbformat"], notebook["nbformat_minor"]) == (4, 5)
    assert notebook["metadata"]["kernelspec"]["name"] == "python3"
    assert set(notebook["metadata"]) == {"kernelspec", "language_info"}
    ids = [cell["id"] for cell in notebook["cells"]]
    assert len(set(ids)) == len(ids)
    outputs = [each for cell in notebook["cells"] for each in cell.get("outputs", ())]
    assert outputs, "save the outputs with JJQ_SAVE_NOTEBOOKS=1"
    assert {each.get("name", each["output_type"]) for each in outputs} <= {"stdout", "execute_result", "display_data"}
    assert not re.search(r"""[\s"'=]/(tmp|home|Users|var|private|root)/""", json.dumps(outputs))
    assert path.stat().st_size < 150_000
