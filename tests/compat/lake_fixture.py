"""Fills a store with two Delta copies and a Protobuf pipe. Only the recorder runs `fill`."""

from pathlib import Path

import jjq
from tests.support.protobuf import order

FIELDS = "int64 id = 1; string city = 2;"
ROWS = [{"id": 1, "city": "Oslo"}, {"id": 2, "city": "Zürich"}, {"id": 3, "city": "Oslo"}]
LATE_ROW = {"id": 4, "city": "Lima"}


def fill(location: str, directory: Path) -> None:
    """The copies of `log` and `keyed`, and the pipe's table `decoded`, have `ROWS`. `LATE_ROW` arrived afterwards."""
    columns = {"id": int, "city": str}
    with jjq.open(location, maintenance=False) as store:
        log = store.create_topic("log", schema=columns, partitions=2)
        keyed = store.create_topic("keyed", schema=columns, key="id", partitions=2)
        for row in ROWS:
            log.push(row)
            keyed.push(row)
            store.export_delta("log", directory / "copies/log", partition_by="city")
            store.export_delta("keyed", directory / "copies/keyed")
        log.push(LATE_ROW)
        keyed.push(LATE_ROW)

        schema = order(FIELDS)
        encoded = store.create_topic("encoded")
        encoded.push_many([schema["Order"](**row).SerializeToString() for row in ROWS])
        encoded.push(b"\xff")
        store.create_pipe("encoded", "decoded", format="protobuf", proto=schema.data)
        store.run_pipes()
        encoded.push(schema["Order"](**LATE_ROW).SerializeToString())
