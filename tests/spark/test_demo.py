"""The demo's job: its result for a few rows, and its recovery from kills on two weeks of flights."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from chispa import assert_df_equality
from pyspark.sql import SparkSession

from spark_jobs import delays, demo, nyc2013, reference
from spark_jobs.submit import DelaysJob, JobError

TEN = datetime(2013, 1, 1, 10, tzinfo=UTC)
UNTIL = datetime(2013, 1, 15, tzinfo=UTC)
ROWS_PER_BATCH = 3_100  # about five micro-batches
JOB_SECONDS = 480


def test_flights_are_aggregated_by_hour_and_joined_with_the_weather(spark: SparkSession) -> None:
    flights = spark.createDataFrame(
        [
            (TEN, "EWR", 16),
            (TEN + timedelta(minutes=59), "EWR", 15),
            (TEN + timedelta(minutes=30), "EWR", None),
            (TEN + timedelta(minutes=60), "EWR", -4),
            (TEN, "LGA", None),
        ],
        "scheduled timestamp, origin string, dep_delay int",
    )
    weather = spark.createDataFrame(
        [(TEN, "EWR", 39.02, 12.65858, None, 0.0, 10.0), (TEN, "JFK", 39.02, 14.96014, None, 0.0, 10.0)],
        "time_hour timestamp, origin string, temp double, wind_speed double, wind_gust double, precip double, "
        "visib double",
    )
    expected = spark.createDataFrame(
        [
            (TEN, "EWR", 3, 1, 1, 31, 16, 15.5, 0.5, 39.02, 12.65858, None, 0.0, 10.0),
            (TEN, "LGA", 1, 1, 0, 0, None, None, None, None, None, None, None, None),
            (TEN + timedelta(hours=1), "EWR", 1, 0, 0, -4, -4, -4.0, 0.0, None, None, None, None, None),
        ],
        "hour timestamp, origin string, flights long, cancelled long, late long, delay_minutes long, max_delay int, "
        "mean_delay double, share_late double, temp double, wind_speed double, wind_gust double, precip double, "
        "visib double",
    )
    actual = delays.with_weather(delays.hourly_delays(flights, "2 hours"), weather, "2 hours")
    assert_df_equality(actual, expected, ignore_row_order=True, ignore_nullable=True)


@pytest.fixture
def workspace(tmp_path: Path) -> demo.Workspace:
    """A store with two weeks of unsorted flights and weather."""
    workspace = demo.Workspace.under(tmp_path / "run")
    demo.push(workspace, demo.read_inputs(nyc2013.find_sources(), UNTIL, sort=False), lambda *_: None)
    return workspace


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Path]:
    """The file for the job's output, which is shown if the test fails."""
    path = tmp_path / "job.log"
    yield path
    print(path.read_text())


@pytest.mark.slow
@pytest.mark.timeout(4 * JOB_SECONDS)
@pytest.mark.parametrize(
    "shares",
    # Flights must remain after the kill, even if it comes a batch late. Spark forgets each source's event time at a
    # restart, so the last windows stay open if a source has no more records.
    [pytest.param([0.25], marks=pytest.mark.exhaustive), pytest.param([0.0, 0.25], marks=pytest.mark.soak)],
    ids=["midway", "at the start and midway"],
)
def test_killed_and_restarted_job_matches_pandas(
    spark: SparkSession, workspace: demo.Workspace, log: Path, shares: list[float]
) -> None:
    sources = nyc2013.find_sources()
    rows = len(reference.hourly_delays(sources.flights, sources.weather, UNTIL))

    # Each kill aims at the time between the store's commit and the checkpoint's.
    for share in shares:
        least = max(1, int(rows * share))
        found, in_log, counted = demo.run_killed(workspace, ROWS_PER_BATCH, least, log)
        assert found >= least
        # The log is never behind the checkpoint, and at most one micro-batch ahead of it.
        assert 0 <= in_log - counted <= 1

    with DelaysJob(workspace.store, workspace.checkpoint, ROWS_PER_BATCH, log) as job:
        assert job.wait(JOB_SECONDS).batches >= 1

    # Compare through the library first, because its message lists the differing rows.
    written = demo.read_result(workspace)
    wanted = demo.expected_result(sources, UNTIL, written.schema)
    demo.require_same(written, wanted, "Spark's result against pandas'")
    actual = spark.read.format("jjq").option("path", str(workspace.store)).option("topic", "delays").load()
    assert_df_equality(actual, spark.createDataFrame(wanted), ignore_row_order=True, ignore_nullable=True)

    # All windows are written, so a run in another Spark session adds nothing.
    again = ["--store", str(workspace.store), "--checkpoint", str(workspace.checkpoint), "--rows", str(ROWS_PER_BATCH)]
    delays.main(again, spark)
    demo.require_same(demo.read_result(workspace), written, "after another run")
    demo.require_intact(workspace)


@pytest.mark.exhaustive
@pytest.mark.timeout(JOB_SECONDS)
def test_failed_job_reports_its_exit_code_and_cause(tmp_path: Path, log: Path) -> None:
    with (
        DelaysJob(tmp_path / "no store", tmp_path / "checkpoint", ROWS_PER_BATCH, log) as job,
        pytest.raises(JobError, match="failed with exit code 1"),
    ):
        job.wait(JOB_SECONDS)
    assert "no store" in log.read_text()
