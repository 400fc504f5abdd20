"""The keyed topic that the benchmarks of tables and change feeds share."""

from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

import jjq
from tests.bench.run import seconds

SCHEMA = pa.schema({"id": pa.int64(), "name": pa.string(), "amount": pa.float64(), "version": pa.int64()})
PARTITIONS = 4
BATCH_ROWS = 500_000


def changes(start: int, count: int, keys: int) -> pa.Table:
    """Changes to uniformly random keys, which is the worst case: the survivors are spread over many batches."""
    generator = np.random.default_rng(start)
    ids = pa.array(generator.integers(0, keys, count))
    names = pc.binary_join_element_wise("customer", ids.cast(pa.string()), "-")
    return pa.table([ids, names, generator.random(count), pa.arange(start, start + count)], schema=SCHEMA)


def build(store: jjq.Store, key: str, count: int, keys: int) -> jjq.Topic:
    topic = store.create_topic(key, schema=SCHEMA, key=key, partitions=PARTITIONS, sync="none")
    with store.stage() as stage:
        for start in range(0, count, BATCH_ROWS):
            stage.write(topic, changes(start, min(BATCH_ROWS, count - start), keys))
        store.commit(stage.finish())
    return topic


def read(path: Path | str, name: str, latest: bool) -> float:
    """Seconds for a read on a newly opened store, which has verified and cached nothing."""
    with jjq.open(path, maintenance=False) as store:
        topic = store.topic(name)
        return seconds(lambda: sum(len(batch) for batch in topic.read(latest_by_key=latest)))
