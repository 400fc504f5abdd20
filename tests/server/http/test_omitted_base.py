"""What readers of the records, and new consumers, are told about a base."""

import json
import re

import pytest

from tests.support.tables import pass_history

HEADER = "jjq-omitted-base-rows"


def test_reads_from_the_beginning_count_the_rows_that_they_leave_out(front):
    def omitted(path, accept="*/*"):
        response = front.client.head(f"/api/{path}", headers={"accept": accept})
        assert response.status_code == 200, path
        return response.headers.get(HEADER)

    for name in "tu":
        topic = front.store.create_topic(name, schema={"id": int}, key="id", partitions=2, history="1 day")
        topic.push_many([{"id": n % 9} for n in range(20)])
        assert omitted(f"topics/{name}/records") is None
        pass_history(front.store, name)
    cursor = front.json("GET", "/api/topics/t/records")["next"]
    for path in ("records?", "stream?", "search?contains=1&", "browse?order=oldest&"):
        for start, rows in (("earliest", "9"), ("-1 hour", "9"), ("latest", None), (cursor, None)):
            assert omitted(f"topics/t/{path}start={start}") == rows, (path, start)
    assert omitted("topics/u/records?partition=1") == str(len(topic.table(partitions=[1])))
    assert omitted("records?topics=*") == omitted("stream?topics=t,u&start=earliest") == "18"
    arrow = "application/vnd.apache.arrow.stream"
    assert omitted("topics/t/records", arrow) == "9"
    assert omitted("topics/t/records?latest_by_key=true", arrow) is None


@pytest.mark.slow
@pytest.mark.parametrize("consumer", ["subscriber", "channel"])
def test_new_consumer_is_refused_with_a_recipe_for_every_row(front, consumer):
    def create(name, status, **body):
        if consumer == "subscriber":
            return front.json("POST", "/api/subscribers", json={"topic": "t", "name": name, **body}, status=status)
        return front.json("PUT", f"/api/topics/t/channels/{name}", json=body, status=status)

    topic = front.store.create_topic("t", schema={"id": int}, key="id", partitions=2, history="1 day")
    topic.push_many([{"id": n} for n in range(4)])
    pass_history(front.store)
    error = create("all", 410)
    assert error["code"] == "data_loss"
    created = 201 if consumer == "subscriber" else 200
    create("all", created, start="latest")
    table_path = re.search(r"GET (\S+);", error["message"])[1]
    assert len(front.json("GET", table_path)["records"]) == 4
    create("rest", created, start=json.loads(re.search(r"\{.*\}", error["message"])[0]))


def test_consumers_behind_a_base_get_its_remaining_rows(front):
    topic = front.store.create_topic("t", cleanup_policy="compact", history="1 day")
    channel = "/api/topics/t/channels/c"
    front.json("PUT", channel, json={})
    front.json("POST", "/api/subscribers", status=201, json={"topic": "t", "name": "s"})
    topic.push_many([b"1", b"2", b"3", None], keys=list("abcb"))
    pass_history(front.store)
    records = front.json("POST", "/api/subscribers/s/pop?max=10")["records"]
    assert [(record["offset"], record["value"]) for record in records] == [(0, "1"), (2, "3"), (3, None)]
    assert front.json("GET", channel)["counts"]["depth"] == 3
    deliveries = front.json("POST", f"{channel}/receive?max=10")["deliveries"]
    assert [delivery["record"] for delivery in deliveries] == records
    ids = [delivery["id"] for delivery in deliveries]
    assert front.json("POST", f"{channel}/ack", json={"deliveries": ids}) == {"settled": 3}
