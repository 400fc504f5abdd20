"""nsqlookupd's routes and nsqd's statistics."""

import pytest

from tests.support.nsq import NsqBroker, identify, mpub

pytestmark = pytest.mark.sampled(fast=1)


def test_discovery(broker: NsqBroker) -> None:
    get = broker.http.get
    missing = get("/lookup?topic=t")
    assert (missing.status_code, missing.json()["message"]) == (404, "TOPIC_NOT_FOUND")
    assert get("/lookup").json()["message"] == "MISSING_ARG_TOPIC"
    assert get("/channels?topic=t").json() == {"channels": []}
    broker.connect().subscribe("t", "c")
    found = get("/lookup?topic=t")
    assert found.headers["x-nsq-content-type"] == "nsq; version=1.0"
    (node,) = found.json()["producers"]
    assert (node["broadcast_address"], node["tcp_port"], node["http_port"]) == (
        "127.0.0.1",
        broker.port,
        found.url.port,
    )
    assert found.json()["channels"] == get("/channels?topic=t").json()["channels"] == ["c"]
    assert get("/topics").json() == {"topics": ["t"]}
    assert get("/nodes").json() == {"producers": [node | {"topics": ["t"], "tombstones": [False]}]}
    assert get("/info").json()["tcp_port"] == broker.port


@pytest.mark.slow
def test_stats(broker: NsqBroker) -> None:
    def stats(query: str = "") -> dict:
        return broker.http.get(f"/stats?format=json{query}").json()

    client = broker.connect()
    client.call(identify(client_id="worker", hostname="web1"))
    client.call(mpub("t", [b"a", b"b", b"c"]))
    assert stats()["topics"][0]["depth"] == 3
    client.send(b"FIN %b\n" % client.subscribe("t", "c").message().id)
    client.message()
    (topic,) = stats()["topics"]
    (channel,) = topic["channels"]
    assert (topic["depth"], channel["depth"], channel["in_flight_count"], channel["message_count"]) == (0, 1, 1, 3)
    assert topic["e2e_processing_latency"]["count"] == channel["e2e_processing_latency"]["count"] == 0
    expected = {"client_id": "worker", "hostname": "web1", "ready_count": 1, "message_count": 2, "finish_count": 1}
    assert channel["clients"][0].items() >= expected.items()
    assert stats()["producers"][0]["pub_counts"] == [{"topic": "t", "count": 3}]
    assert stats("&topic=missing")["topics"] == []
