"""The rows of the connector's tests of overwrites."""

import pyarrow as pa

SCHEMA = {"id": int, "n": int}
ROW = pa.record_batch({"id": [1], "n": [1]})


def rows(store):
    topic = store.topic("t")
    return sorted(tuple(row.values()) for row in topic.read(latest_by_key=bool(topic.key)).read_all().to_pylist())
