"""A table whose `history` keeps many replaced topics."""

import pyarrow as pa

from jjq.engine.maintenance.run import Maintenance
from jjq.engine.swaps import hidden_topics, replaced_limits

ROWS = 1000


def create(store, **settings):
    settings = {"history": "7 days", "sync": "none", **settings}
    topic = store.create_topic("t", schema={"id": int, "text": str}, **settings)
    topic.push_table(pa.table({"id": range(ROWS), "text": [f"secret-{n}-" for n in range(ROWS)]}))
    return topic


def correct(store, count, name="t"):
    """Deletes the last row `count` times. Returns the IDs of the replaced topics, oldest first."""
    topic_ids = []
    for _ in range(count):
        topic = store.topic(name)
        topic_ids.append(topic.id)
        assert store.delete_rows(name, f"id = {topic.count() - 1}") == 1
    return topic_ids


def kept_ids(store, name="t"):
    return [row.id for row in hidden_topics.find_replaced(store.context, name)]


def keep_earlier_topics(monkeypatch, count=2):
    """Makes a table without a `history` keep only its latest replaced topic, and those that were current for longest."""
    monkeypatch.setattr(replaced_limits, "MAX_TOPICS", 0)
    monkeypatch.setattr(replaced_limits, "_LONGEST_SPARED", count)


def maintain(store, *, thorough=True, **options):
    """Runs maintenance with the options of `Maintenance`, such as `now`, and requires it to succeed."""
    with Maintenance(store.context, **options) as maintenance:
        maintenance.run(thorough=thorough)
    assert (maintenance.report.busy, maintenance.report.errors) == (False, [])
    return maintenance.report
