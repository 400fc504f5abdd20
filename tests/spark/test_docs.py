"""The Spark examples in the documentation run and give the documented results."""

import contextlib
from pathlib import Path
from typing import Any

import pytest
from pyspark.sql import SparkSession

import jjq
from pyspark_jjq.versions import SPARK
from tests.support.examples import python_blocks, run_block
from tests.support.newcomers import FIRST_PATH, Newcomer

ROOT = Path(__file__).resolve().parents[2]
SEQUELS = {"docs/guides/spark.md": ["docs/guides/spark-updates.md"]}  # pages that continue another's examples
needs_real_time = pytest.mark.skipif(SPARK < (4, 2), reason="real-time mode needs Spark 4.2")
needs_feed_option = pytest.mark.skipif(SPARK < (4, 3), reason="a table takes readChangeFeed only from Spark 4.3")


@pytest.mark.parametrize(
    "name",
    [
        "README.md",
        "docs/quickstart.md",
        "docs/guides/spark.md",
        "docs/guides/running-a-job.md",
        pytest.param("docs/guides/testing-jobs.md", marks=pytest.mark.exhaustive),
        "docs/guides/sql.md",
        "docs/guides/from-delta-lake.md",
        pytest.param("docs/guides/replaying.md", marks=pytest.mark.exhaustive),
        pytest.param("docs/guides/change-feed.md", marks=[pytest.mark.exhaustive, needs_feed_option]),
        pytest.param("docs/reference/spark-sql.md", marks=pytest.mark.exhaustive),
        pytest.param("docs/guides/time-travel.md", marks=pytest.mark.exhaustive),
        pytest.param("docs/guides/correcting-data.md", marks=pytest.mark.exhaustive),
        pytest.param("docs/guides/real-time.md", marks=[pytest.mark.exhaustive, needs_real_time]),
        pytest.param("docs/guides/keyed-topics.md", marks=pytest.mark.exhaustive),
        pytest.param("docs/guides/lookups.md", marks=pytest.mark.exhaustive),
        "docs/guides/kafka-migration.md",
    ],
)
def test_examples_run_in_order(name: str, spark: SparkSession, tmp_path: Path) -> None:
    blocks = [(page, block) for page in (name, *SEQUELS.get(name, ())) for block in python_blocks(ROOT / page)]
    assert any(block.is_spark for _, block in blocks)
    names: dict[str, Any] = {"__name__": "__main__"}
    with contextlib.ExitStack() as opened:
        for page, block in blocks:
            # Spark has a different working directory, so relative paths would resolve differently.
            here = block._replace(code=block.code.replace('"data/', f'"{tmp_path}/data/'))
            try:
                run_block(ROOT / page, here, names)
            finally:
                for value in names.values():
                    if isinstance(value, jjq.Store):
                        opened.callback(value.close)


@pytest.mark.exhaustive
@pytest.mark.timeout(1200)
def test_first_path_runs_in_one_folder_with_a_new_session_for_each_page(tmp_path: Path) -> None:
    user = Newcomer(tmp_path)
    for path in FIRST_PATH:
        user.follow(path, with_spark=True)
    with jjq.open(user.folder / "data/spark") as store:
        assert store.topic("late").read().read_all()["delay"].to_pylist() == [31, 20]
