"""Anonymous memory (RssAnon) of Spark's processes with the SQL catalog."""

import contextlib
import functools
import os
import threading
from collections.abc import Callable
from pathlib import Path

from pyspark_jjq import register_catalog
from tests.bench.delta.workloads import wide
from tests.bench.run import Run
from tests.bench.spark_session import place, session
from tests.bench.table import Row, at_most_more

EVERY_S = 0.02
MOST_MORE = 100e6
KEYED_ROWS = "SELECT md5(string(id)) AS id, id AS n FROM range({}, {}, 1, 16)"
UPSERT = "WHEN MATCHED THEN UPDATE SET * WHEN NOT MATCHED THEN INSERT *"


def workers() -> list[int]:
    """The Python processes of Spark and of the adapter."""
    return descendants(b"pyspark.daemon") + descendants(b"pyspark_jjq.host")


def descendants(command: bytes) -> list[int]:
    children: dict[int, list[int]] = {}
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            with contextlib.suppress(OSError):
                parent = int(Path(f"/proc/{entry}/stat").read_text().rpartition(")")[2].split()[1])
                children.setdefault(parent, []).append(int(entry))
    found, waiting = [], [os.getpid()]
    while waiting:
        for child in children.get(waiting.pop(), []):
            waiting.append(child)
            with contextlib.suppress(OSError):
                if command in Path(f"/proc/{child}/cmdline").read_bytes():
                    found.append(child)
    return found


def anonymous(process: int) -> int:
    """Anonymous memory in bytes, or 0 if the process has exited."""
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{process}/status").read_text().splitlines():
            if line.startswith("RssAnon:"):
                return int(line.split()[1]) * 1024
    return 0


def peak(action: Callable[[], object]) -> float:
    """Peak anonymous memory of any one worker during `action`, in bytes."""
    done, most = threading.Event(), [0]

    def watch() -> None:
        while not done.wait(EVERY_S):
            most[0] = max([most[0], *map(anonymous, workers())])

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        action()
    finally:
        done.set()
        watcher.join()
    return float(most[0])


def catalog_memory(run: Run) -> list[Row]:
    """A columnar scan of all 20 columns, before and after the table grows to ten times its rows."""
    step, python, arrow = run.amount(400_000, 100), [], []
    with place(run) as here:
        register_catalog(session(), **here.options)
        topic = here.store.create_topic("wide", schema=wide(0, 0).schema)
        for number in range(10):
            topic.push_table(wide(number * step, step))
            if number in (0, 9):
                python.append(peak(session().sql("SELECT sum(hash(*)) FROM jjq.wide").collect))
                arrow.append(
                    session()._jvm.org.apache.spark.sql.util.ArrowUtils.rootAllocator().getPeakMemoryAllocation()
                )
    return [
        Row(
            f"Catalog scan of {10 * step:,} rows, {what}",
            "A tenth of the rows",
            "B",
            sizes[1:],
            sizes[:1],
            at_most_more(MOST_MORE),
        )
        for what, sizes in (("Python worker", python), ("Arrow memory in the JVM", arrow))
    ]


def large_write_memory(run: Run) -> list[Row]:
    """An overwrite and a MERGE of a keyed table, at Spark's default limits. Half of each one's keys are new."""
    counts = run.scaled(10_000_000, 100), run.scaled(100_000_000, 1000)
    peaks: dict[str, list[float]] = {"Overwrite": [], "MERGE": []}
    for count in counts:
        with place(run) as here:
            register_catalog(session(), **here.options)
            old, new, merged = (KEYED_ROWS.format(step * count // 2, step * count // 2 + count) for step in range(3))
            session().sql(f"CREATE TABLE jjq.t TBLPROPERTIES (key 'id', partitions '16') AS {old}")
            peaks["Overwrite"].append(peak(functools.partial(session().sql, f"INSERT OVERWRITE jjq.t {new}")))
            merge = f"MERGE INTO jjq.t t USING ({merged}) s ON t.id = s.id {UPSERT}"
            peaks["MERGE"].append(peak(functools.partial(session().sql, merge)))
            assert session().table("jjq.t").count() == count * 3 // 2
    return [
        Row(f"{what} of {counts[1]:,} keys", "A tenth of the keys", "B", sizes[1:], sizes[:1], at_most_more(MOST_MORE))
        for what, sizes in peaks.items()
    ]


BENCHMARKS = {"spark-catalog-memory": catalog_memory, "spark-large-write-memory": large_write_memory}
