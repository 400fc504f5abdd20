"""The example of a declarative pipeline, run with the commands of its guide."""

import os
import shutil
import sys
from pathlib import Path

import pytest

import jjq
from pyspark_jjq.versions import SPARK
from tests.support.examples import blocks
from tests.support.spark_programs import rows, run, with_connect, with_pipelines
from tests.support.stores import assert_intact

ROOT = Path(__file__).resolve().parents[2]
pytestmark = [pytest.mark.soak, pytest.mark.timeout(900), with_connect, with_pipelines]
COLUMNS = {"carrier": str, "dep_delay": int, "tailnum": str, "dest": str, "time_hour": int}
LOCAL = "--conf spark.ui.enabled=false"


def test_the_pipeline_runs_twice_and_then_with_a_full_refresh(spark_home: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(ROOT / "spark_jobs" / "declarative", tmp_path / "spark_jobs" / "declarative")
    spec = copy / "spark-pipeline.yml"
    spec.write_text(spec.read_text().replace("file:///data", tmp_path.as_uri()))
    (commands,) = [
        each.code for each in blocks(ROOT / "docs/guides/example-jobs.md", "text") if "spark-pipelines" in each.code
    ]
    commands = commands.strip().replace("pyspark-shell", f"{LOCAL} pyspark-shell")
    path = os.pathsep.join([str(spark_home / "bin"), str(Path(sys.executable).parent), os.environ["PATH"]])
    with jjq.open(tmp_path / "data" / "jobs") as store:
        departures, ids = store.create_topic("departures", schema=COLUMNS), []
        for flags, late in (("", [20]), ("", [20, 30]), ("--full-refresh-all", [20, 30, 40])):
            departures.push({"carrier": "UA", "dep_delay": 1})
            flight = {"tailnum": "N1", "dest": f"to {late[-1]}", "time_hour": late[-1]}
            departures.push({"carrier": "UA", "dep_delay": late[-1], **flight})
            run(
                "sh",
                "-euc",
                f"{commands} {flags} >&2",
                where=tmp_path,
                PATH=path,
                PYTHONPATH=os.environ.get("PYTHONPATH", ""),
            )
            assert [row["dep_delay"] for row in rows(store, "late_departures")] == late
            assert rows(store, "late_by_carrier") == [{"carrier": "UA", "flights": len(late), "worst": late[-1]}]
            if SPARK >= (4, 3):
                assert store.topic("aircraft").get("N1")["dest"] == flight["dest"]
                assert sorted(row["__START_AT"] for row in rows(store, "aircraft_history")) == late
            ids.append(store.topic("late_departures").id)
        assert ids[0] == ids[1] != ids[2]
        assert_intact(store)
