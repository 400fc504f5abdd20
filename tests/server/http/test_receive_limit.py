"""The byte limit of a channel's `receive` route."""

import pytest

RECEIVE = "/api/topics/t/channels/c/receive?max=100"


def receive(front, query=""):
    return [each["record"]["offset"] for each in front.json("POST", RECEIVE + query)["deliveries"]]


def test_max_bytes_limits_a_response(front):
    front.store.create_topic("t", sync="none").push_many([b"x" * 400] * 6)
    front.store.channel("t", "c", create=True)
    assert front.code("POST", RECEIVE + "&max_bytes=0") == (400, "invalid_argument")
    assert [receive(front, query) for query in ("&max_bytes=1", "&max_bytes=1KB", "")] == [[0], [1, 2], [3, 4, 5]]


@pytest.mark.slow
def test_redelivery_is_capped_at_8_mib(front):
    front.store.create_topic("t", sync="none").push_many([b"x" * (3 << 20)] * 5)
    with front.store.channel("t", "c", create=True) as channel:
        while channel.receive(100):
            pass
    assert [receive(front), receive(front, "&max_bytes=1GB")] == [[0, 1], [2, 3]]
