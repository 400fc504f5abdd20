"""A table with one segment for each day, and edits of its records."""

import pickle

import pyarrow as pa

import jjq
from jjq.plans.edits import EditRecords

METADATA = ["_partition", "_offset", "_timestamp", "_key", "_headers"]
ROWS = 300  # of a day, which fill more than half a segment, so that maintenance merges none


def start(store, edits, inserts=(), batch=None):
    """Stages edits of (partition, offset, new value or None to delete), and returns their commit."""
    topic = store.topic("t")
    plan, files, admitted = pickle.loads(pickle.dumps(EditRecords.begin(store, jjq.ReadPoint.of(topic)))), [], []
    for first in range(0, len(edits), 7):
        partitions, offsets, values = map(pa.array, zip(*edits[first : first + 7], strict=True))
        with store.stage() as stage:
            admitted.append(plan.stage_edits(stage, store.topic, [partitions, offsets, values.is_null(), values]))
            files += stage.finish()
    with store.stage() as stage:
        stage.write(topic, pa.table({"n": inserts}))
        files += stage.finish()

    def commit():
        with plan.aborting(store, files):
            return plan.commit(store, files, batch, admitted)

    return commit


def day(number, first=0):
    return pa.table({"day": [number] * ROWS, "n": range(first, first + ROWS)})


def add_segment(store, rows, **options):
    with store.stage() as stage:
        stage.write("t", rows, **options)
        store.commit(stage.finish())


def load(store, days=6, **settings):
    topic = store.create_topic("t", schema=day(0).schema, segment_bytes=16384, compression=None, **settings)
    for number in range(days):
        add_segment(store, day(number))
    store.maintain()
    return topic


def contents(store, name="t"):
    return store.topic(name).read(metadata=METADATA).read_all()


def checksums(store):
    return [segment.checksum for segment in store.topic("t").segments() if segment.rows]
