"""A filter on event types reads only the sealed batches that hold a matching type."""

import random
import re
from unittest import mock

import pyarrow as pa
import pytest

from jjq.format import sealed, type_index
from tests.support.cold import evict_everything

ROWS = 400  # with their bodies, about three batches
BODY = bytes(random.Random(0).choices(b"abcdefghijklmnopqrstuvwxyz", k=30_000))
RARE = {5: "rare.東京", 790: "rare.other", 900: None}
TYPES = [RARE.get(row, "az"[row % 2]) for row in range(3 * ROWS)]


def fill(front):
    front.event("a", b"creates the topic")
    topic = front.store.alter_topic("events", compression=None)  # tests count the bytes of its batches
    for start in range(0, len(TYPES), ROWS):
        table = pa.table({"type": TYPES[start : start + ROWS], "body": [BODY] * ROWS}, topic.schema)
        topic.push_table(table, writer_id="w", batch_id=start)


def assert_stream(front, pattern):
    front.event("end", b"x")
    expected = [each or "message" for each in TYPES if re.search(pattern, each or "")]
    with front.stream("/api/events", params={"start": "earliest", "typeMatcher": f"{pattern}|^end$"}) as events:
        found = [dict(each.fields).get("event", "message") for each in events.take(len(expected) + 1)]
    assert found == [*expected, "end"]


def batches_read(front, pattern):
    original = sealed.SealedReader.batch
    with mock.patch.object(sealed.SealedReader, "batch", autospec=True, side_effect=original) as batch:
        assert_stream(front, pattern)
    return len({(call.args[0].segment.uuid, call.args[1]) for call in batch.call_args_list})


def test_only_batches_with_a_match_are_read(front):
    fill(front)
    assert [batches_read(front, each) for each in ("missing", "東京", "other", "^$")] == [0, 1, 1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("limit", [0, 30], ids=["no index", "partial index"])
def test_batches_without_an_entry_are_scanned(front, monkeypatch, limit):
    monkeypatch.setattr(type_index, "_MAX_BYTES", limit)
    fill(front)
    assert batches_read(front, "^rare|^$") > 3


@pytest.mark.slow
def test_only_cold_batches_with_a_match_are_fetched(bucket, bucket_proxy, front):
    front.store.set_cold_store(bucket.through(bucket_proxy.port).url)
    fill(front)
    evict_everything(front.store)
    bucket_proxy.downloaded = 0
    assert_stream(front, "other")
    assert len(BODY) < bucket_proxy.downloaded < len(TYPES) * len(BODY) / 3
