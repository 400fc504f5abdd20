"""Random statements give Delta Lake's rows, are refused, or differ as the guide says. The first run downloads it."""

import json
import os
import re
import subprocess
import sys
from collections import Counter

import pytest

from tests.bench.delta import ROOT, delta_classes, delta_environment
from tests.bench.run import CACHE

pytestmark = [pytest.mark.exhaustive, pytest.mark.spark, pytest.mark.timeout(1800)]

# The statements that jjq may refuse although Delta Lake runs them.
REFUSALS = {
    "plain": {"auto merge"},
    "partitioned": {"auto merge", "overwrite schema"},  # the new columns lack the partition column
    "keyed": {"update key", "auto merge"},
}


def documented():
    page = (ROOT / "docs/guides/from-delta-lake.md").read_text()
    section = page.partition("## Where the rows differ")[2].partition("\n## ")[0]
    return set(re.findall(r"^\| (.+?) \|", section, re.MULTILINE))


def has_duplicates(table):
    return len({row[0] for row in table["rows"]}) < len(table["rows"])


def difference(step, is_keyed):
    """The row of the guide's table that explains why two results differ, or None."""
    ours, theirs = step["jjq"], step["delta"]
    if is_keyed and has_duplicates(theirs) and not step["kind"].startswith(("merge", "replace where")):
        same_keys = [row[0] for row in ours["rows"]] == sorted({row[0] for row in theirs["rows"]})
        return "Two rows with one key" if same_keys and all(row in theirs["rows"] for row in ours["rows"]) else None
    if step["kind"].endswith("save fewer columns") and ours["rows"] == [row[:1] for row in theirs["rows"]]:
        return "`saveAsTable` in overwrite mode, with other columns"
    return None


def check_counts(step):
    """Compare the result and the history of a statement that has left equal rows."""
    assert step["counts"]["jjq"] == step["counts"]["delta"], step
    ours, theirs = step["history"]["jjq"], step["history"]["delta"]
    if ours is None or theirs is None:  # a statement that changes nothing need not write a version
        assert step["jjq"] == step["before"], step
        assert ours is not None or theirs is None or not step["counts"]["jjq"], step  # but a `merge` call does
        return
    assert (ours["columns"], ours["operation"]) == (theirs["columns"], theirs["operation"]), step
    assert ours["metrics"] or ours["operation"] == "RESTORE", step
    # Delta Lake's output includes the rows that it only copied, and a write that changes nothing has no counts.
    delta_counts = Counter({name: int(count) for name, count in theirs["metrics"].items() if "Rows" in name})
    delta_counts["numOutputRows"] -= delta_counts["numCopiedRows"] + delta_counts["numTargetRowsCopied"]
    assert ours["metrics"] == {name: str(delta_counts[name]) for name in ours["metrics"]}, step


@pytest.mark.parametrize("half", [0, 1])
@pytest.mark.parametrize("layout", list(REFUSALS))
def test_random_statements(request, tmp_path, layout, half):
    is_keyed = layout == "keyed"
    settings = json.dumps([layout, half, request.config.option.sample_seed])
    environment = delta_environment(CACHE) | {"PYSPARK_PYTHON": sys.executable, "SPARK_LOCAL_IP": "127.0.0.1"}
    environment["PYTHONPATH"] += os.pathsep + str(delta_classes(CACHE))
    command = [sys.executable, "-m", "tests.compat.delta_statements", settings]
    subprocess.run(command, check=True, cwd=tmp_path, env=environment)
    steps = json.loads((tmp_path / "steps.json").read_text())
    assert len(steps) >= 10
    for step in steps:
        if "jjq" in step["errors"]:
            assert step["jjq"] == step["before"], step
            assert re.search(
                "InvalidArgument|SchemaMismatch|IllegalArgument|MERGE_CARDINALITY", step["errors"]["jjq"]
            ), step
            collides = is_keyed and has_duplicates(step["delta"])
            assert "delta" in step["errors"] or collides or step["kind"] in REFUSALS[layout], step
        elif (layout, step["kind"]) == (
            "partitioned",
            "save merging columns",
        ):  # Delta Lake misses its partition column
            assert step["jjq"]["columns"] == [*step["before"]["columns"], ["extra", "int"]], step
        elif step["jjq"] != step["delta"] or step["errors"]:
            assert difference(step, is_keyed) in documented(), step
        else:
            check_counts(step)


def test_archive_job_writes_each_record_to_delta_once(tmp_path):
    environment = delta_environment(CACHE) | {"PYSPARK_PYTHON": sys.executable, "SPARK_LOCAL_IP": "127.0.0.1"}
    command = [sys.executable, "-m", "tests.compat.delta_archive"]
    assert subprocess.run(command, check=False, cwd=tmp_path, env=environment).returncode == 0


@pytest.mark.parametrize("program", ["daily_loads", "skipped_changes", "differing_rows"])
def test_programs_leave_the_expected_rows_in_delta_lake(tmp_path, program):
    environment = delta_environment(CACHE) | {"PYSPARK_PYTHON": sys.executable, "SPARK_LOCAL_IP": "127.0.0.1"}
    environment["PYTHONPATH"] += os.pathsep + str(delta_classes(CACHE))
    command = [sys.executable, "-m", f"tests.compat.{program}"]
    assert subprocess.run(command, check=False, cwd=tmp_path, env=environment).returncode == 0
