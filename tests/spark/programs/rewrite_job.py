"""Runs each statement of a JSON list of [fault, SQL], on Spark Connect or on a cluster with two executors.

Arguments: "connect" or "cluster", the adapter's jar, the catalog's options as JSON, and the list. Prints, for each
statement, its error class and the number of tasks that rewrote segments. See faulty_parts.py.
"""

import json
import os
import sys
import threading
import time
from pathlib import Path

from pyspark.sql import SparkSession

from pyspark_jjq import register_catalog

FAULTS = Path(os.environ["FAULTS"])


def cancel_when_hanging(spark: SparkSession) -> None:
    while not (FAULTS / "hang.claimed").exists():
        time.sleep(0.05)
    (FAULTS / "hang.claimed").unlink()
    spark.interruptAll()


def main(mode: str, jar: str, options: str, steps: str) -> None:
    settings = {"spark.jars": jar, "spark.ui.enabled": False, "spark.sql.shuffle.partitions": 2}
    builder = SparkSession.builder.config(map=settings)
    builder = builder.remote("local[2]") if mode == "connect" else builder.master("local-cluster[2,1,1024]")
    spark = builder.getOrCreate()
    register_catalog(spark, **json.loads(options))
    outcomes = []
    for fault, statement in json.loads(steps):
        for marker in FAULTS.glob("*.done"):
            marker.unlink()
        if fault:
            (FAULTS / fault).touch()
        if fault == "hang":
            threading.Thread(target=cancel_when_hanging, args=[spark], daemon=True).start()
        error = None
        try:
            spark.sql(statement)
        except Exception as failure:
            error = str(failure)[:500]
        outcomes.append([error, len(list(FAULTS.glob("*.done")))])
    print(json.dumps(outcomes))


if __name__ == "__main__":
    main(*sys.argv[1:])
