"""Fills a store with a Debezium pipe, topics after `delete_rows`, and compressed files with nested columns."""

import pyarrow as pa

import jjq

CODECS = ("zstd", "lz4")


def nested_rows(start: int, end: int) -> list[dict]:
    return [
        {
            "id": n,
            "device": {"model": f"m{n % 3}", "screen": {"width": n} if n % 5 else None} if n % 7 else None,
            "items": [{"count": n % 2}] * (n % 3),
        }
        for n in range(start, end)
    ]


def fill(location: str) -> None:
    """Only the recorder runs this."""
    from tests.support.debezium import table_of  # The first releases cannot import it.

    with jjq.open(location, maintenance=False) as store:
        source = table_of(store)
        store.create_pipe("events", "orders", format="debezium")
        for n in (1, 2, 3):
            source.insert(id=n, n=n, note=f"note {n}")
        source.update(id=1, n=10, note="changed")
        source.delete(id=2)
        store.run_pipes()

        for name, settings in (("log", {}), ("keyed", {"key": "id"})):
            topic = store.create_topic(name, schema={"id": int}, **settings)
            topic.push_many([{"id": 1}, {"id": 2}])
            topic.push_file(b"content", {"id": 3}, headers={"by": "camera"})
            store.delete_rows(name, "id = 2")

        rows = pa.Table.from_pylist(nested_rows(0, 5000))  # more than one batch
        for codec in CODECS:
            with store.stage() as stage:
                stage.write(store.create_topic(codec, schema=rows.schema, compression=codec), rows)
                store.commit(stage.finish())
