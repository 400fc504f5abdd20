"""A delete that a base retains keeps only what identifies it."""

import pyarrow as pa
import pytest

from jjq.engine.bases import read_base_range
from tests.support.tables import files_with, pass_history

KAFKA_DAY = {"delete.retention.ms": "86400000"}
SCHEMA = {"id": str, "n": int, "email": str}


@pytest.mark.parametrize("sequence_by", [None, "n"])
@pytest.mark.parametrize("reason", ["subscriber", "kafka"])
def test_retained_delete_loses_its_values(store, reason, sequence_by):
    settings = {"kafka_settings": KAFKA_DAY} if reason == "kafka" else {}
    topic = store.create_topic(
        "t", schema=SCHEMA, key="id", history="1 day", compression=None, sequence_by=sequence_by, **settings
    )
    subscriber = store.create_subscriber("t") if reason == "subscriber" else None
    topic.push({"id": "stays", "n": 1, "email": "public"}, headers={"why": b"public"})
    delete = {"id": "goes", "n": 2, "email": "secret", "_deleted": True}
    topic.push(delete, headers={"why": b"asked"})
    timestamps = topic.read(metadata=["_timestamp"]).read_all()["_timestamp"]
    if subscriber is None:
        store.vacuum("t", 0)
    else:
        pass_history(store)
    assert [path for path in files_with(store.path, b"secret") if not path.name.startswith("catalog")] == []
    rows = pa.Table.from_batches(read_base_range(topic, 0, 0, 2, ["_timestamp", "_headers"]))
    assert rows["_timestamp"] == timestamps
    assert rows.select([*SCHEMA, "_deleted", "_offset"]).to_pylist() == [
        {"id": "stays", "n": 1, "email": "public", "_deleted": False, "_offset": 0},
        {"id": "goes", "n": sequence_by and 2, "email": None, "_deleted": True, "_offset": 1},
    ]
    assert rows["_headers"].is_valid().to_pylist() == [True, True]


def test_retained_tombstone_keeps_its_headers_and_its_delay(store):
    topic = store.create_topic("t", cleanup_policy="compact", history="1 day", compression=None)
    channel = store.channel("t", "c", create=True)
    topic.push(None, key="now", headers={"__key_schema_id": b"1"})
    topic.push(None, key="later", delay=3600)
    pass_history(store)
    (record,) = (delivery.record for delivery in channel.receive(2, 0))
    assert (record.key, record.value, dict(record.headers)) == (b"now", None, {"__key_schema_id": b"1"})
    assert channel.counts().deferred == 1
