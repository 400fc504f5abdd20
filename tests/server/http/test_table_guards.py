"""HTTP refuses settings that delete a table's rows, and outdated offsets."""


def test_retention_on_a_keyed_topic_is_refused(front):
    definition = {"schema": {"id": "int64"}, "key": ["id"], "retention": "1 day"}
    front.json("POST", "/api/topics", json=definition | {"name": "t"}, status=400)
    advice = {"retention": None, "history": "7 days"}
    config = front.json("POST", "/api/topics", json=definition | advice | {"name": "t"}, status=201)["config"]
    front.json("POST", "/api/topics/t/drafts", json=definition, status=400)
    front.json("PATCH", "/api/topics/t", json={"retention": "2 days", "history": None}, status=400)
    assert front.json("GET", "/api/topics/t")["config"] == config


def test_table_refuses_end_offsets_from_before_a_revert(front):
    topic = front.store.create_topic("t", schema={"id": int}, key="id")
    topic.push({"id": 1})
    front.store.swap_topic(front.store.draft_topic("t", mode="overwrite"))
    front.store.revert_topic("t")
    _, code = front.code("GET", "/api/topics/t/table?end=0:1")
    assert code == "offset_out_of_range"
