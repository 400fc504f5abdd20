"""The description of a topic shows its last redaction."""

from jjq.cli.output import instant
from jjq.server.http.routes.topics import topic_json
from tests.support.redaction import short_recheck  # noqa: F401


def test_time_of_the_last_redaction_outlasts_corrections(cli):
    with cli.open() as store:
        store.create_topic("t", schema={"id": int}, sync="none").push_many([{"id": n} for n in range(4)])
        store.redact("t", "id = 9")
        assert "redacted_at" not in store.topic("t").describe()
        store.redact("t", "id = 0")
        first = store.topic("t").describe()["redacted_at"]
        store.delete_rows("t", "id = 1")
        assert store.topic("t").describe()["redacted_at"] == first
        store.redact("t", "id = 2")
        second = store.topic("t").describe()["redacted_at"]
        store.revert_topic("t")
        store.alter_topic("t", add_columns={"name": str})
        assert store.topic("t").describe()["redacted_at"] == second > first
        assert topic_json(store.topic("t"))["redacted_at"] == instant(second)
    assert cli.json("topic", "describe", "t")["redacted_at"] == instant(second)
    assert instant(second) in cli.text("topic", "describe", "t")
