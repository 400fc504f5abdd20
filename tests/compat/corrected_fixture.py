"""Fills a store with replaced and renamed topics, a `txnAppId` writer and a pipe that has guessed types."""

import pyarrow as pa

import jjq
from tests.compat.harness import run_python

WRITE = """import sys
from tests.compat.probes.connector import source, write
location, *versions = sys.argv[1:]
for version in versions:
    write(source(f"topic=loaded txnAppId=nightly txnVersion={version}", **{"url" if "://" in location else "path": location}))
"""


def write_versions(location: str, *versions: int) -> None:
    """Writes four rows for each version. This needs its own process, because the connector keeps stores open."""
    run_python("-c", WRITE, location, *versions)


def fill(location: str) -> None:
    """Only the recorder runs this."""
    with jjq.open(location, maintenance=False) as store:
        store.create_namespace("sales")
        for name in ("replaced", "reverted"):
            store.create_topic(name, schema={"id": int}, comment="Orders").push({"id": 1})
            (draft := store.draft_topic(name, mode="overwrite")).push_table(pa.table({"id": [2, 3]}))
            store.swap_topic(draft)
        store.revert_topic("reverted")
        store.create_topic("former", schema={"id": int}).push_file(b"content", {"id": 4})
        store.rename_topic("former", "sales.renamed").push({"id": 5})
        store.draft_topic("unfinished", schema={"id": int}).push({"id": 6})

        events = store.create_topic("events")
        store.create_pipe("events", "piped", on_error="rescue")
        for value in ('{"id": 1, "price": 0, "tags": [], "size": {}}', '{"id": "two", "price": 2}'):
            events.push(value)
            store.run_pipes()
    write_versions(location, 7)
