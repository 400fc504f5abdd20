"""Fills a store with bases, commit times and pipes. Only the recorder runs `fill`."""

import json
from datetime import UTC, datetime
from pathlib import Path

import pyarrow as pa

import jjq

SCHEMA = {"id": int, "version": int}


def fill(location: str, directory: Path) -> None:
    with jjq.open(location, maintenance=False) as store:
        fill_bases(store)
        (directory / "before-commit").write_text(fill_commit_times(store))
        fill_pipes(store)


def fill_bases(store: jjq.Store) -> None:
    """The bases have the keys 0 to 4. In the log after them, key 0 changes and key 1 is deleted."""
    settings = {"partitions": 2, "segment_rows": 1, "history": "1ms"}
    keyed = store.create_topic("based", schema=SCHEMA, key="id", sequence_by="version", **settings)
    compact = store.create_topic("compact", cleanup_policy="compact", **settings)
    for number in range(5):
        keyed.push({"id": number, "version": 5})
        compact.push(b"old", key=str(number))
    while any(each.start < each.end for topic in (keyed, compact) for each in topic.offsets()):
        assert store.maintain(grace_us=0).errors == []
    keyed, compact = (store.alter_topic(each.name, history="36500 days") for each in (keyed, compact))
    keyed.push({"id": 0, "version": 6})
    keyed.delete({"id": 1, "version": 6})
    compact.push(b"new", key="0")
    compact.delete("1")


def fill_commit_times(store: jjq.Store) -> str:
    """Returns a time after the keys 1 to 3 were staged and before they were committed."""
    topic = store.create_topic("timed", schema={"id": int}, key="id", partitions=2)
    topic.push({"id": 0})
    with store.stage() as stage:
        stage.write(topic, pa.table({"id": [1, 2, 3]}))
        files = stage.finish()
    moment = datetime.now(UTC).isoformat()
    store.commit(files)
    return moment


def fill_pipes(store: jjq.Store) -> None:
    """`log` has made offset 2 a dead letter, `current` has stopped there, and neither has read offset 3."""
    events = store.create_topic("events")
    events.push_many([json.dumps({"id": number, "count": 0, "tags": []}) for number in (1, 2)])
    events.push("not JSON")
    store.create_pipe("events", "log")
    store.create_pipe("events", "current", key="id")
    store.run_pipes()
    events.push(json.dumps({"id": 1, "count": 7, "tags": ["a"]}))
