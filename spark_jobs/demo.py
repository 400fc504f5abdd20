"""Stream a year of flights and weather through jjq and Spark, and check the result against pandas.

    ./run demo

The demo pushes the records to two topics, streams them through spark_jobs/delays.py and shows the result. It then
replays the unsorted records in a second store, kills that job halfway, restarts it and compares all results row by row.
If they differ, it prints the differences and exits with 1.
"""

import argparse
import contextlib
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

lazy from tests.support.programs import MissingProgram
lazy from tests.support.services import Minio, Postgres

# The demo imports the other modules of this directory, also when it is run as a file.
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import pandas as pd
import pyarrow as pa

import jjq
from jjq.base import filesystem
from spark_jobs import nyc2013, reference
from spark_jobs.picture import draw
from spark_jobs.submit import ROOT, DelaysJob, Figures, JobError

PUSH_ROWS = 16_384  # about 3 MB of flights; each push is synced to disk
ROWS_PER_BATCH = {False: 30_000, True: 5_000}  # without and with --fast; both give about a dozen micro-batches
FAST_MONTHS = 2
JOB_SECONDS = 600  # a job that takes longer is assumed to hang
WORST_DEPARTURES = 10  # hours with fewer are not ranked, because one very late flight would decide their mean

# The columns to print, and their headings with units.
COLUMN_HEADINGS = {
    "hour": "hour", "origin": "origin", "flights": "flights", "cancelled": "cancelled", "mean_delay": "mean_delay (min)",
    "share_late": "share_late (of 1)", "wind_speed": "wind_speed (mph)", "visib": "visib (miles)", "precip": "precip (in)",
}  # fmt: skip


class CheckFailed(Exception):
    """Two results differ, or a store is damaged. The message has the details."""


@dataclass(frozen=True)
class Workspace:
    """The store and checkpoint of one run of the job."""

    store: str | Path
    checkpoint: Path

    @classmethod
    def under(cls, directory: Path) -> Workspace:
        return cls(directory / "store", directory / "checkpoint")


def read_inputs(sources: nyc2013.CsvFiles, until: datetime | None, *, sort: bool) -> dict[str, pa.Table]:
    flights, weather = nyc2013.with_closing_records(
        nyc2013.read_flights(sources.flights, until, sort=sort), nyc2013.read_weather(sources.weather, until, sort=sort)
    )
    return {"flights": flights, "weather": weather}


def push(workspace: Workspace, tables: dict[str, pa.Table], report: Callable[[str, int, int, float], None]) -> None:
    """Create a topic for each table and push its rows in order, calling report(topic, rows, total, seconds)."""
    with jjq.open(workspace.store) as store:
        for name, table in tables.items():
            topic = store.create_topic(name, schema=table.schema)
            began_at = time.monotonic()
            for start in range(0, table.num_rows, PUSH_ROWS):
                chunk = table.slice(start, PUSH_ROWS)
                topic.push_table(chunk)
                report(name, start + chunk.num_rows, table.num_rows, time.monotonic() - began_at)


def read_result(workspace: Workspace) -> pa.Table:
    """Return the topic `delays`, sorted by hour and airport."""
    with jjq.open(workspace.store, read_only=True) as store:
        return store.topic("delays").read().read_all().sort_by([("hour", "ascending"), ("origin", "ascending")])


def expected_result(sources: nyc2013.CsvFiles, until: datetime | None, schema: pa.Schema) -> pa.Table:
    """Return the pandas result with the topic's types. NaN becomes null."""
    frame = reference.hourly_delays(sources.flights, sources.weather, until)
    return pa.Table.from_pandas(frame, schema=schema, preserve_index=False)


def row_counts(table: pa.Table) -> Counter[tuple[object, ...]]:
    """Return how often each row occurs."""
    columns = [column.to_pylist() for column in table.columns]
    return Counter(zip(*columns, strict=True))


def require_same(actual: pa.Table, expected_rows: pa.Table, label: str) -> None:
    """Raise CheckFailed unless both tables have exactly the same rows in the same order."""
    if actual.schema.equals(expected_rows.schema) and actual.equals(expected_rows):
        return
    actual_counts = row_counts(actual)
    expected_counts = row_counts(expected_rows)
    surplus_rows = actual_counts - expected_counts
    missing_rows = expected_counts - actual_counts
    lines = [f"{label}: {format_count(actual.num_rows, 'row')}, {expected_rows.num_rows:,} expected"]
    if actual.schema != expected_rows.schema:
        lines += [f"columns {actual.schema.to_string()}", f"instead of {expected_rows.schema.to_string()}"]
    for name, rows in (("surplus", surplus_rows), ("missing", missing_rows)):
        lines.append(f"{rows.total():,} {name}")
        lines += [f"  {row}" for row in list(rows)[:5]]
    raise CheckFailed("\n".join(lines))


def require_intact(workspace: Workspace) -> str:
    """Verify the store and return a short summary. Raises CheckFailed if it is damaged."""
    with jjq.open(workspace.store, read_only=True) as store:
        report = store.verify()
        rows = {topic.name: sum(bounds.end - bounds.start for bounds in topic.offsets()) for topic in store.topics()}
    if not report.ok:
        raise CheckFailed(str(report))
    by_topic = ", ".join(f"{number:,} in {name}" for name, number in rows.items())
    records = format_count(report.records, "record")
    segments = format_count(report.segments, "segment")
    return f"{records} ({by_topic}) in {segments}, all checksums valid"


def run_killed(
    workspace: Workspace, rows_per_batch: int, kill_at_rows: int, log: Path | None = None
) -> tuple[int, int, int]:
    """Run the job and kill it once `delays` has `kill_at_rows` rows, usually before the checkpoint records that batch.

    Returns the numbers of rows in the topic, of batches in the store and of batches in the checkpoint.
    """
    with jjq.open(workspace.store, read_only=True) as store:

        def count_rows() -> int:
            try:
                return sum(offsets.end for offsets in store.topic("delays").offsets())
            except jjq.TopicNotFound:
                return 0

        with DelaysJob(workspace.store, workspace.checkpoint, rows_per_batch, log) as job:
            job.kill_when(lambda: count_rows() >= kill_at_rows, JOB_SECONDS)
        store_batch_count = max(writer.last_batch for writer in store.writers()) + 1
        row_count = count_rows()
        commits = filesystem.entries(workspace.checkpoint / "commits", "[0-9]*")
        return row_count, store_batch_count, len(commits)


def format_count(number: int, singular: str, plural: str | None = None) -> str:
    plural = plural or f"{singular}s"
    noun = singular if number == 1 else plural
    return f"{number:,} {noun}"


def show_heading(number: int, text: str) -> None:
    print(f"\n{number}  {text}", flush=True)


def show_push(topic: str, rows: int, total: int, seconds: float) -> None:
    """Print progress on one line of a terminal. Other outputs get only the final figures."""
    line = f"   {topic:8} {rows:9,} records  {seconds:5.1f} s  {rows / max(seconds, 1e-9):10,.0f} records/s"
    if sys.stdout.isatty():
        print(f"\r{line}", end="\n" if rows == total else "", flush=True)
    elif rows == total:
        print(line, flush=True)


def show_run(figures: Figures, seconds: float) -> None:
    rate = figures.rows / figures.seconds
    work = f"{format_count(figures.rows, 'record')} in {format_count(figures.batches, 'micro-batch', 'micro-batches')}"
    print(f"   {work}, {figures.seconds:.1f} s, {rate:,.0f}/s; {seconds:.1f} s including Spark's startup")


def show_table(title: str, frame: pd.DataFrame) -> None:
    shown_columns = frame[list(COLUMN_HEADINGS)].rename(columns=COLUMN_HEADINGS)
    text = shown_columns.to_string(index=False, header=True, na_rep="-", float_format="{:.2f}".format)
    print(f"   {title}")
    print("\n".join(f"     {line}" for line in text.splitlines()))


def show_result(table: pa.Table) -> pd.DataFrame:
    frame = table.to_pandas()
    local_hours = frame.assign(hour=frame["hour"].dt.tz_convert("America/New_York").dt.strftime("%a %d %b %H:%M"))
    busy_hours = local_hours[local_hours["flights"] - local_hours["cancelled"] >= WORST_DEPARTURES]
    show_table("first and last hours, in New York time", pd.concat([local_hours.head(3), local_hours.tail(3)]))
    print()
    show_table(
        f"the ten worst hours with at least {WORST_DEPARTURES} departures",
        busy_hours.nlargest(10, "mean_delay"),
    )
    return frame


def demo(directory: Path, fast: bool, picture: Path, workspace: Callable[[Path], Workspace] = Workspace.under) -> None:
    sources = nyc2013.find_sources()
    until = nyc2013.month_start(1 + FAST_MONTHS) if fast else None
    per_batch = ROWS_PER_BATCH[fast]
    first_run = workspace(directory / "first")
    second_run = workspace(directory / "second")

    print("This takes a few minutes. Spark starts three times, and is silent until its first micro-batch ends.")
    period = f"the first {FAST_MONTHS} months of 2013" if fast else "2013"
    show_heading(1, f"Push the flights and hourly weather of New York's airports in {period}, in time order")
    push(first_run, read_inputs(sources, until, sort=True), show_push)

    show_heading(2, "Stream both topics through spark_jobs/delays.py, which joins them by hour into the topic delays")
    began_at = time.monotonic()
    with DelaysJob(first_run.store, first_run.checkpoint, per_batch) as job:
        figures = job.wait(JOB_SECONDS)
    show_run(figures, time.monotonic() - began_at)

    show_heading(3, "Read the topic delays, which has one row per airport and hour")
    delays = read_result(first_run)
    frame = show_result(delays)
    draw(frame, picture)
    print(f"\n   {format_count(delays.num_rows, 'row')}; plot of delay against wind and visibility: {picture}")

    show_heading(4, "Replay the unsorted records, as they were published, kill the job halfway and restart it")
    push(second_run, read_inputs(sources, until, sort=False), lambda *_: None)
    rows, in_log, in_checkpoint = run_killed(second_run, per_batch, delays.num_rows // 2)
    batches = format_count(in_log, "micro-batch", "micro-batches")
    print(
        f"   SIGKILL with {format_count(rows, 'row')} in delays: {batches} in the log, {in_checkpoint} in the checkpoint"
    )
    print("   restarting from the first batch that the checkpoint has not committed", flush=True)
    with DelaysJob(second_run.store, second_run.checkpoint, per_batch) as job:
        job.wait(JOB_SECONDS)
    require_same(read_result(second_run), delays, "the restarted job")
    print(f"   the same {format_count(delays.num_rows, 'row')}; the store is intact: {require_intact(second_run)}")

    show_heading(5, "Compute the result with pandas from the CSV files")
    began_at = time.monotonic()
    require_same(delays, expected_result(sources, until, delays.schema), "Spark's result against pandas'")
    print(f"   the same {format_count(delays.num_rows, 'row')}, {time.monotonic() - began_at:.1f} s")


@contextlib.contextmanager
def working_directory(path: Path | None, keep: bool) -> Iterator[Path]:
    """Yield `path`, which must be new or empty, or else a temporary directory that is removed unless `keep` is set."""
    if path is None:
        directory = Path(tempfile.mkdtemp(prefix="jjq-demo-"))
    else:
        directory = path.resolve()
        directory.mkdir(parents=True, exist_ok=True)
        if any(directory.iterdir()):
            raise FileExistsError(f"{directory} is not empty; pass a new directory to --store")
    try:
        yield directory
    finally:
        if path is None and not keep:
            shutil.rmtree(directory, ignore_errors=True)
        else:
            jjq_command = Path(sys.executable).with_name("jjq")  # the virtual environment may not be active
            print(f"\nStores and checkpoints are in {directory}; try:")
            print(f"{jjq_command} --store {directory}/first/store topic list")


@contextlib.contextmanager
def shared_workspaces() -> Iterator[Callable[[Path], Workspace]]:
    """Start PostgreSQL and MinIO, and yield a function that creates a store on them. Needs a checkout."""

    def create(directory: Path) -> Workspace:
        url = postgres.new_database().url
        jjq.open(url, data=minio.new_bucket().url, maintenance=False).close()
        return Workspace(url, directory / "checkpoint")

    try:
        with Postgres(fsync="on") as postgres, Minio() as minio:
            print(f"PostgreSQL is on port {postgres.port} and MinIO on port {minio.port}. No broker runs.")
            yield create
    except MissingProgram as error:
        raise JobError(str(error)) from None


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="./run demo", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--store", type=Path, metavar="DIR", help="work in this new directory and keep it")
    parser.add_argument("--keep", action="store_true", help="keep the temporary directory that is used without --store")
    parser.add_argument("--fast", action="store_true", help=f"use only the first {FAST_MONTHS} months of the year")
    parser.add_argument(
        "--picture",
        type=Path,
        metavar="FILE",
        default=ROOT / "demo-output" / "delays.png",
        help="where to save the plot",
    )
    parser.add_argument("--shared", action="store_true", help="use PostgreSQL, an S3 server and two executor processes")
    options = parser.parse_args()
    if options.shared and (options.keep or options.store):
        parser.error("--shared removes its servers at the end, so it cannot be combined with --keep or --store")
    workspaces = shared_workspaces() if options.shared else contextlib.nullcontext(Workspace.under)
    began_at = time.monotonic()
    try:
        with working_directory(options.store, options.keep) as directory, workspaces as workspace:
            demo(directory, options.fast, options.picture.resolve(), workspace)
            print(f"\nAll three results are identical. Total time: {time.monotonic() - began_at:.0f} s.")
            advice = ""
            if not (options.keep or options.store or options.shared):
                advice = "; the stores are removed unless you pass --keep"
            print(f"The plot is in {options.picture.resolve()}{advice}.")
    except CheckFailed as error:
        print(f"\nThe check failed.\n{error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("\nInterrupted.", file=sys.stderr)
        return 130
    except (JobError, OSError, jjq.JjqError) as error:
        print(f"\nThe demo failed: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
