"""Fills a store whose topics share objects in a bucket. Only the recorder runs `fill`."""

from collections import Counter
from pathlib import Path

import pyarrow as pa

import jjq
from tests.support.bucket_check import upload_rows
from tests.support.kept_segments import day

DAYS = 4
IDS = range(100)


def shared_files(store: jjq.Store) -> list[str]:
    """Return the keys of the objects and pack members that several segments use."""
    counts = Counter(row.key.partition("@")[0].removesuffix("#") for row in upload_rows(store) if row.state == "live")
    return sorted(key for key, count in counts.items() if count > 1)


def fill(location: str, cold_store: Path | None = None) -> None:
    """`days` had a segment for each day, and lost day 1. `ids` had two loads in four partitions, and lost the first.

    Each table shares its other files with its replaced topic. In a shared store, those of `ids` form a pack.
    """
    settings = {"compression": None, "history": "36500 days"}
    with jjq.open(location, maintenance=False) as store:
        if cold_store:
            store.set_cold_store(cold_store)
            settings["local_retention_bytes"] = 0
        store.create_topic("days", schema=day(0).schema, segment_bytes=16384, **settings)
        for number in range(DAYS):
            _commit(store, "days", day(number))
        store.create_topic("ids", schema={"id": int}, partitions=4, segment_bytes=4096, **settings)
        for ids in (range(-100, 0), IDS):
            _commit(store, "ids", pa.table({"id": ids}), key="id")
        assert store.maintain(grace_us=0).errors == []

        store.delete_rows("days", "day = 1")
        store.delete_rows("ids", "id < 0")
        assert store.maintain(grace_us=0).errors == []
        keys = shared_files(store)
        assert len(keys) == 7
        assert sum(".pack" in key for key in keys) == (0 if cold_store else 4)


def _commit(store: jjq.Store, name: str, rows: pa.Table, **options: str) -> None:
    with store.stage() as stage:
        stage.write(name, rows, **options)
        store.commit(stage.finish())
