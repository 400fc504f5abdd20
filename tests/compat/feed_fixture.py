"""Fills a store with the commits of two change feeds, and with a marked topic. Only the recorder runs `fill`."""

import json
from pathlib import Path

import pyarrow as pa

import jjq
from tests.compat.harness import V0_18, Release

POLLS = 110  # more than the list of versions keeps for feeds


def commits(topic: jjq.Topic, **options) -> list[list]:
    rows = topic.change_feed(metadata=["_commit_version", "_commit_timestamp"], **options).read_all()
    columns = rows["_commit_version"], rows["id"], rows["_change_type"], rows["_commit_timestamp"].cast(pa.int64())
    return sorted(map(list, zip(*(column.to_pylist() for column in columns), strict=True)))


def fill(location: str, directory: Path, release: Release) -> None:
    """`marked` and `unmarked` have the IDs 0 to 5, and no consumers. `commits.json` has what the release's feeds gave."""
    with jjq.open(location, maintenance=False) as store:
        keyed = store.create_topic("keyed", schema={"id": int}, key="id", partitions=2)
        for number in range(1, POLLS + 1):
            keyed.push({"id": number})
            commits(keyed, starting_version=number)
        store.delete_rows("keyed", "id <= 2")
        late = store.create_topic("late", schema={"id": int}, timestamps="producer")
        late.push({"id": 1}, timestamp=1_700_000_000_000_000)
        late.push_table(pa.table({"id": [2]}), writer_id="loader", batch_id=0)
        (directory / "commits.json").write_text(json.dumps({topic.name: commits(topic) for topic in (keyed, late)}))
        for name in ("marked", "unmarked"):
            store.create_topic(name, schema={"id": int}).push_many([{"id": number} for number in range(6)])
        if release < V0_18:  # since then, every topic keeps its offsets
            store.topic("marked").keep_offsets()
