"""A topic whose column types have changed keeps opening."""

from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from tests.compat.cases import releases_since
from tests.compat.harness import V0_2, Release


@pytest.mark.parametrize("rebuilt", [False, True])
@pytest.mark.parametrize("release", releases_since(V0_2))
def test_recorded_topic_keeps_its_values_and_key_placement(tmp_path: Path, release: Release, rebuilt: bool) -> None:
    path = release.unpack("widened_topic", tmp_path) / "store"
    if rebuilt:
        for file in path.glob("catalog*.db*"):
            file.unlink()
        recovery.repair(path)
    expected = [{"id": n, "x": 0.5, "point": {"a": n, "b": None}} for n in range(8)] + [
        {"id": 8, "x": 0.25, "point": None},
        {"id": 2**40, "x": 0.1, "point": {"a": 1, "b": "new"}},
        {"id": 2**41, "x": 0.2, "point": None},
    ]
    with jjq.open(path, maintenance=False) as store:
        topic = store.topic("t")
        for _ in range(2):  # before and after compaction
            assert topic.read().read_all().sort_by("id").to_pylist() == expected
            assert store.maintain(grace_us=0).errors == store.verify().problems == []
        keys = [*range(8), 2**40]
        topic.push_table(pa.table({"id": keys}), key="id")
        rows = topic.read(columns=["id"], metadata=["_partition"]).read_all().to_pylist()
        for key in keys:
            before, after = (row["_partition"] for row in rows if row["id"] == key)
            assert before == after
