"""Fills a store with a table whose change feed crosses corrections. Only the recorder runs `fill`."""

from pathlib import Path

import pyarrow as pa

import jjq
from tests.compat.harness import run_python
from tests.support.images import edit

LOAD_NOTE = "Zoë's load"
LOAD = f"""import sys
import pyarrow as pa
from tests.compat.probes.connector import source, write
location = {{"url" if "://" in sys.argv[1] else "path": sys.argv[1]}}
write(source("topic=t", userMetadata={LOAD_NOTE!r}, **location), pa.table({{"n": range(6)}}))
"""
NUMBERS = [0, 3, 4, 5, 6, 20]
# The changes of each version after the load of the numbers 0 to 5.
CHANGES = [
    [("delete", 1)],
    [("update_postimage", 20), ("update_preimage", 2)],
    [("insert", 6)],
    [("delete", 3), ("insert", 3)],
    [("delete", 4)],
    [*(("delete", n) for n in NUMBERS if n != 4), *(("insert", n) for n in NUMBERS)],
]


def changes(topic: jjq.Topic, *start: object, **options: object) -> list[list[tuple[str, int]]]:
    """Return the sorted changes of each version in a feed."""
    changes_by_version: dict[int, list[tuple[str, int]]] = {}
    for row in topic.change_feed(*start, metadata=["_commit_version"], **options).read_all().to_pylist():
        changes_by_version.setdefault(row["_commit_version"], []).append((row["_change_type"], row["n"]))
    return [sorted(rows) for _, rows in sorted(changes_by_version.items())]


def catalog_rows(store: jjq.Store, query: str) -> list[tuple]:
    """Run a query in which `{}` precedes each table's name."""
    driver = store.context.catalog.driver
    schema_prefix = f'"{driver.schema}".' if "://" in store.location else ""
    with driver.snapshot() as transaction:
        return list(map(tuple, transaction.connection.execute(query.format(schema_prefix))))


def fill(location: str, directory: Path) -> None:
    """`t` has no key, and its `history` keeps its replaced topics. `point.json` is a read point from before `CHANGES`.

    Those come from a delete, an update, a push, an overwrite by condition, and another delete with its revert.
    """
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("t", schema={"n": int}, history="36500 days")
        run_python("-c", LOAD, location)  # The connector keeps stores open, so it needs its own process.
        point = jjq.ReadPoint.of(store.topic("t"))
        (directory / "point.json").write_text(point.to_json())

        store.delete_rows("t", "n = 1")
        rows = store.topic("t").read(where="n = 2", metadata=["_offset"]).read_all()
        edit(store, {(0, rows["_offset"][0].as_py()): {"n": 20}})
        store.topic("t").push({"n": 6})
        store.overwrite_topic("t", pa.table({"n": [3]}), "n = 3")
        store.delete_rows("t", "n = 4")
        store.revert_topic("t")
        assert store.maintain().errors == []

        assert changes(store.topic("t"), point) == CHANGES
        assert len(catalog_rows(store, "SELECT 1 FROM {}changed_blocks")) == 4
        assert catalog_rows(store, "SELECT user_metadata FROM {}version_user_metadata") == [(LOAD_NOTE,)]
        assert catalog_rows(store, "SELECT 1 FROM {}meta WHERE key LIKE 'dormant under %'")
