"""Previews of seeks, resets and revivals, which change nothing."""

import pytest

from tests.support.http import RunningServer
from tests.support.tables import pass_history

CHANNEL = "/api/topics/t/channels/work"


def moves(front: RunningServer, path: str, **body: object) -> list[tuple[object, ...]]:
    preview = front.json("POST", f"{path}/preview", json=body)
    return [(move["topic"], move["partition"], move["old"], move["new"]) for move in preview["moves"]]


def states(front: RunningServer, **body: object) -> dict[int, str]:
    preview = front.json("POST", f"{CHANNEL}/revive/preview", json=body)
    return {dead_letter["offset"]: dead_letter["state"] for dead_letter in preview["dead_letters"]}


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/api/subscribers/s/seek", "/api/groups/g/reset"])
def test_preview_lists_the_moves_and_refuses_what_the_seek_would(front: RunningServer, path: str) -> None:
    topic = front.store.create_topic("t", partitions=2)
    for partition in (0, 1):
        topic.push_many(["x"] * 5, partition=partition)
    front.store.create_subscriber("t", "s", start=1).close()
    front.store.reset_group("g", 1, topic="t", create=True)

    assert moves(front, path, start="latest") == [("t", 0, 1, 5), ("t", 1, 1, 5)]
    assert moves(front, path, start={"1": -2}) == [("t", 1, 1, 3)]
    for start in (6, "nonsense", {"2": 0}):
        body = {"start": start}
        assert front.code("POST", f"{path}/preview", json=body) == front.code("POST", path, json=body)
    assert front.store.subscriber("s").positions() == {0: 1, 1: 1}
    assert [partition.position for partition in front.store.group("g").partitions] == [1, 1]


def test_preview_of_a_reset_in_a_new_topic_has_no_old_position(front: RunningServer) -> None:
    front.store.create_topic("t")
    front.store.create_topic("other").push("x")
    front.store.reset_group("g", 0, topic="t", create=True)
    assert moves(front, "/api/groups/g/reset", start="latest", topic="other") == [("other", 0, None, 1)]
    missing = front.code("POST", "/api/groups/missing/reset/preview", json={"start": 0, "topic": "t"})
    assert missing == (404, "group_not_found")


def test_offsets_of_several_topics_are_set_together_or_not_at_all(front: RunningServer) -> None:
    for name in ("a", "b"):
        front.store.create_topic(name, partitions=2).push_many(["x"] * 5, partition=1)
        front.store.reset_group("g", 0, topic=name, create=True)

    def set_offsets(offsets, group="g"):
        return front.code("POST", f"/api/groups/{group}/offsets", json={"offsets": offsets})

    def positions():
        return [partition.position for partition in front.store.group("g").partitions]

    assert set_offsets({"a": {"1": 2}, "b": {"1": 6}})[1] == "offset_out_of_range"
    assert set_offsets({"a": {"1": 2}, "missing": {"0": 0}}) == (404, "topic_not_found")
    assert set_offsets({"a": {"1": 2}}, group="missing") == (404, "group_not_found")
    assert set_offsets({}) == (400, "invalid_argument")
    assert positions() == [0, 0, 0, 0]
    front.json("POST", "/api/groups/g/offsets", json={"offsets": {"a": {"1": 2}, "b": {"0": 0, "1": 5}}})
    assert positions() == [0, 2, 0, 5]


def test_preview_of_a_revival_gives_the_state_of_the_channels_own_dead_letters(front: RunningServer) -> None:
    topic = front.store.create_topic("t")
    topic.push_many(list("abc"))
    with front.store.channel("t", "work", create=True) as channel:
        assert states(front) == states(front, offsets=[0]) == {}
        channel.reject_many(channel.receive(3), "failed")
        front.store.topic("t.work.dead").push("not a dead letter")
        assert channel.revive([0, 2]) == 2
        assert states(front, offsets=[99, 3, 2, 1, 0]) == {0: "revived", 1: "revivable", 2: "revived"}
        assert states(front) == {1: "revivable"}
        assert channel.counts().depth == 2

    topic.empty()
    assert states(front, offsets=[0, 1]) == {0: "expired", 1: "expired"}
    assert states(front) == {}


@pytest.mark.slow
@pytest.mark.parametrize("start", ["earliest", "latest", "-10 days"])
def test_previewed_offsets_reset_a_group_in_a_table_with_a_base(front: RunningServer, start: str) -> None:
    front.store.create_topic("t", schema={"id": int}, key="id", history="1 day").push_many([{"id": 1}, {"id": 2}])
    pass_history(front.store)
    (expected,) = front.store.reset_group("direct", start, topic="t", create=True).partitions
    front.store.reset_group("g", "latest", topic="t", create=True)
    assert moves(front, "/api/groups/g/reset", start=start) == [("t", 0, 2, expected.position)]
    front.json("POST", "/api/groups/g/reset", json={"start": {"0": expected.position}})
    assert front.store.group("g").partitions == [expected]
