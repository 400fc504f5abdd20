"""Concurrent reads by key share a lookup, and each gets the response that it would have got alone."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from jjq.server.http.routes import key_reads
from tests.support.callers import HeldReplies, queued_count
from tests.support.flight import until


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("odd_key", ["99", "text", "1.5", "null", str(2**70)])
def test_waiting_reads_share_a_lookup_and_see_earlier_writes(front, monkeypatch, odd_key):
    topic = front.store.create_topic("t", schema={"id": "int64", "text": "string"}, key="id", partitions=2)

    def read(key):
        response = front.client.get("/api/topics/t/table", params={"key": key})
        return response.status_code, response.json()

    keys = ["1", "2", "1", odd_key, "3"]
    replies = HeldReplies(monkeypatch, key_reads, "_read_pages")
    with ThreadPoolExecutor(6) as threads:
        early_read = threads.submit(read, "1")
        until(lambda: replies.count)
        topic.push_many([{"id": number, "text": f"row {number}"} for number in range(4)])
        late_reads = threads.map(read, keys)
        until(lambda: queued_count(front.http._state.key_reads) == len(keys))
        replies.release()
    responses = list(late_reads)
    if odd_key in ("99", "text"):
        assert replies.count == 2
    assert early_read.result()[1]["records"] == []
    assert responses[0][1]["records"][0]["value"]["text"] == "row 1"
    assert responses == list(map(read, keys))
