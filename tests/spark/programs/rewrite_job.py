"""Statements that rewrite a table's segments in tasks, for a shared application that has faulty_parts.py."""

import shutil
import threading
from pathlib import Path

from pyspark_jjq import register_catalog
from tests.support.cluster import wait_until
from tests.support.kept_segments import ROWS, load

DAYS = 4
STATEMENTS = [
    "DELETE FROM jjq.t WHERE n = 0",
    "UPDATE jjq.t SET n = -n WHERE n = 1",
    "MERGE INTO jjq.t t USING (SELECT 2L AS n) s ON t.n = s.n WHEN MATCHED THEN DELETE",
    "INSERT INTO jjq.t REPLACE WHERE n = 3 SELECT 9, 3",
]
EXPECTED = [(day, n) for day in range(DAYS) for n in (-1, *range(4, ROWS))] + [(9, 3)]


def install_faults(folder):
    """Prepare the folder of an application before it starts."""
    shutil.copy(Path(__file__).with_name("faulty_parts.py"), folder / "sitecustomize.py")
    (folder / "faults").mkdir()


def run_steps(spark, options, steps):
    """Run each pair of a fault and a statement. Return its error, and the number of tasks that rewrote segments."""
    faults = Path.cwd() / "faults"

    def cancel_when_hanging():
        wait_until((faults / "hang.claimed").exists, seconds=300)
        (faults / "hang.claimed").unlink()
        spark.interruptAll()

    register_catalog(spark, **options)
    outcomes = []
    for fault, statement in steps:
        for marker in faults.glob("*.done"):
            marker.unlink()
        if fault:
            (faults / fault).touch()
        if fault == "hang":
            threading.Thread(target=cancel_when_hanging, daemon=True).start()
        error = None
        try:
            spark.sql(statement)
        except Exception as failure:
            error = str(failure)[:500]
        outcomes.append((error, len(list(faults.glob("*.done")))))
    return outcomes


def assert_tasks_rewrite(application, store, options):
    """Run the statements without a fault, and then add a key."""
    load(store, DAYS)
    statements = [*STATEMENTS, "ALTER TABLE jjq.t SET TBLPROPERTIES (key 'day,n')"]
    outcomes = application.run(run_steps, options, [(None, statement) for statement in statements])
    assert [(error, count >= DAYS - 1) for error, count in outcomes] == [(None, True)] * 5, outcomes
    assert [(row["day"], row["n"]) for row in store.topic("t").table().to_pylist()] == EXPECTED
