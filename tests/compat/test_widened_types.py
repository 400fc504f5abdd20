"""A topic whose column types have changed keeps opening, and a running 0.1.0 process cannot corrupt or misread it."""

import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from tests.compat.harness import V0_1, V0_2, Release, broker, since

PROGRAM = """import jjq, sys
with jjq.open(sys.argv[1], maintenance=False) as store, jjq.connect(sys.argv[2]) as client:
    writer, reader, remote = store.topic("t"), store.topic("t"), client.topic("t")
    subscribers = [each.create_subscriber("t", start="earliest") for each in (store, client)]
    push = lambda: writer.push({"x": 0.5})
    push()
    for each in subscribers:
        each.poll(timeout=30)
    print(flush=True)
    input()
    for call in (push, push, push, lambda: store.topic("t"), subscribers[0].poll):
        try:
            print(call())
        except jjq.JjqError as error:
            print(error.code)
    store.topic("extended").push({"x": 1})
    print(subscribers[1].poll(timeout=30)[0].value["x"])
    remote.push({"x": 1.5})
"""


@pytest.mark.slow
@pytest.mark.parametrize("altered", [False, True])
@pytest.mark.rotated(V0_1)
def test_release_needs_a_broker_after_a_type_is_widened(tmp_path: Path, altered: bool) -> None:
    env, path = V0_1.environment(), tmp_path / "store"
    with jjq.open(path, maintenance=False) as store, broker(path, "--no-http") as addresses:
        topic = store.create_topic("t", schema={"x": "float"}, sync="none")
        store.create_topic("extended", schema={"x": int}).push_table(pa.table({"y": [1]}), merge_schema=True)
        command = [sys.executable, "-c", PROGRAM, str(path), addresses["flight"]]
        with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as old:
            old.stdout.readline()
            topic.push_table(pa.table({"x": [0.1]}), merge_schema=True)
            if altered:
                store.alter_topic("t", retention="7 days")
            topic.push({"x": 0.2})
            assert old.communicate("\n", 60)[0].splitlines() == ["invalid_argument"] * 5 + ["0.1"]
        assert topic.read().read_all()["x"].to_pylist() == [0.5, 0.1, 0.2, 1.5]
        assert store.topic("t").config.sync == "none"


@pytest.mark.parametrize("rebuilt", [False, True])
@pytest.mark.parametrize("release", since(V0_2), ids=str)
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
