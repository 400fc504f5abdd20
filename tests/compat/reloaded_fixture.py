"""Fills a store with a redacted topic, three replaced topics, a daily load, and files with column layouts."""

import json
import random
from pathlib import Path

import pyarrow as pa

import jjq


def wide_rows() -> pa.Table:
    """Large enough for a layout, and repetitive enough for a small archive."""
    noise = random.Random(0).randbytes(200)
    return pa.Table.from_pylist(
        [{"noise": noise, "context": {"n": n // 100} if n % 5 else None} for n in range(10_000)]
    )


def fill(location: str, directory: Path) -> None:
    """Only the recorder runs this. `points.json` gets the read points from before each overwrite."""
    points = {"replaced": [], "daily": []}
    with jjq.open(location, maintenance=False) as store:
        visits = store.create_topic("visits", schema={"user": int, "email": str})
        visits.push_many([{"user": n, "email": f"{n}@example.org"} for n in range(4)])
        store.create_subscriber("visits", "reader").pop()
        store.redact("visits", "user = 1")
        store.redact("visits", "user = 2", columns=["email"])

        for name, days in (("replaced", (2, 3, 4)), ("daily", (2, 3))):
            store.create_topic(name, schema={"day": int}, partitions=2).push({"day": 1})
            for day in days:
                points[name].append(jjq.ReadPoint.of(store.topic(name)).to_json())
                store.overwrite_topic(name, [{"day": day}], f"day = {day}" if name == "daily" else None)

        rows = wide_rows()
        with store.stage() as stage:
            stage.write(store.create_topic("wide", schema=rows.schema, compression=None), rows)
            store.commit(stage.finish())
    (directory / "points.json").write_text(json.dumps(points))
