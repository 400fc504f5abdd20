"""Fills a directory store with keyed tables that have bitmap snapshots. Only the recorder runs `fill`."""

from collections.abc import Sequence

import pyarrow as pa

import jjq
from jjq.model import BitmapSnapshot
from tests.support.stores import roll

KEYS = 2000
REPLACED_RECORDS = 33_000  # more than a page of a bitmap
VALUES = {0: 3, 2: 4} | dict.fromkeys(range(3, KEYS), 1)  # by ID


def has_bitmaps(topic: jjq.Topic) -> bool:
    return [type(snapshot) for snapshot in topic.table_snapshots()] == [BitmapSnapshot]


def fill(location: str) -> None:
    """`latest` and `sequenced` have `VALUES`. Each bitmap has two pages, and the change of the ID 2 is in the tail.

    In `sequenced`, the bitmap also marks the delete of the ID 1, whose sequence is 5.
    """
    with jjq.open(location, maintenance=False) as store:
        for name, sequence_by in (("latest", None), ("sequenced", "n")):
            settings = {"key": "id", "sequence_by": sequence_by, "segment_bytes": 16384}
            topic = store.create_topic(name, schema={"id": int, "n": int}, **settings)
            _write_segment(store, topic, range(KEYS // 2), 1)
            _write_segment(store, topic, [0] * REPLACED_RECORDS, 2)
            _write_segment(store, topic, range(KEYS // 2, KEYS), 1)
            topic.push({"id": 0, "n": 3})
            topic.delete({"id": 1, "n": 5} if sequence_by else 1)
            roll(store, name)
            assert store.maintain(grace_us=0).errors == []
            topic.push({"id": 2, "n": 4})
            assert has_bitmaps(topic), (topic.table_snapshots(), topic.segments())
        assert sum(b"jjq-bitmap" in path.read_bytes() for path in store.path.glob("topics/*/*/*.arrow")) == 2


def _write_segment(store: jjq.Store, topic: jjq.Topic, ids: Sequence[int], value: int) -> None:
    topic.push_table(pa.table({"id": ids, "n": [value] * len(ids)}))
    roll(store, topic.name)
