"""Topics that release 0.17.0 replaced or reverted can be read and reverted. No JVM is needed."""

import json
import shutil
from datetime import datetime

import pytest

import jjq
from tests.compat.harness import V0_17
from tests.support import readers
from tests.support.skipping_streams import drain, skipping
from tests.support.stores import assert_intact

pytestmark = pytest.mark.slow

# Each topic has the rows 1 to 3, and is replaced by the row 9. The keyed ones have a base with a delete of the key 4.
PROGRAM = """
import json, sys, time, jjq
from datetime import UTC, datetime
from pyspark_jjq import DefaultSource

path = sys.argv[1]
saved = {}

def replace(name):
    topic = store.topic(name)
    saved[name] = {"version": topic.versions()[0].version, "time": datetime.now(UTC).isoformat()}
    draft = store.draft_topic(name, mode="overwrite")
    draft.push({"id": 9, "n": 9})
    store.swap_topic(draft)

with jjq.open(path, maintenance=False) as store:
    for name in ("replaced", "swapped_back", "copied"):
        topic = store.create_topic(name, schema={"id": int, "n": int}, key="id", sequence_by="n", history="1 ms")
        topic.push_many([{"id": 1, "n": 1}, {"id": 2, "n": 1}])
        topic.delete({"id": 4, "n": 5})
        time.sleep(0.01)
        store.maintain()
        store.alter_topic(name, history="1 day").push({"id": 3, "n": 1})
        assert topic.offsets()[0].start == 3
        if name == "copied":
            topic.keep_offsets()
        replace(name)
    store.revert_topic("swapped_back")
    store.revert_topic("copied", force=True)
    store.create_topic("t", schema={"id": int, "n": int}).push_many([{"id": n, "n": 1} for n in (1, 2, 3)])
    source = DefaultSource({"path": path, "topic": "t", "startingOffsets": "earliest"})
    reader = source.streamReader(source.schema())
    saved["checkpoint"] = reader.latestOffset(reader.initialOffset(), reader.getDefaultReadLimit())
    replace("t")
print(json.dumps(saved))
"""


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    path = tmp_path_factory.mktemp("reverts") / "store"
    return path, json.loads(V0_17.python("-c", PROGRAM, path))


@pytest.fixture
def saved(written):
    return written[1]


@pytest.fixture
def store(written, tmp_path):
    with jjq.open(shutil.copytree(written[0], tmp_path / "store"), maintenance=False) as opened:
        yield opened
        assert_intact(opened)


def ids(topic, **options):
    return sorted(topic.read(latest_by_key=True, **options).read_all()["id"].to_pylist())


@pytest.mark.parametrize("name", ["replaced", "swapped_back", "copied"])
def test_revert_brings_back_the_rows_and_their_past(store, saved, name):
    if name != "replaced":
        assert ids(store.topic(name)) == [1, 2, 3]
        assert ids(store.revert_topic(name)) == [9]
    topic = store.revert_topic(name)
    store.erase_replaced(name)
    assert ids(topic) == [1, 2, 3]
    assert ids(topic, version=saved[name]["version"]) == [1, 2, 3]
    assert ids(topic, end=datetime.fromisoformat(saved[name]["time"])) == [1, 2, 3]
    if name != "copied":  # that release's copy has forgotten the delete
        topic.push({"id": 4, "n": 2})
        assert topic.get(4) is None


def test_revert_follows_the_ends_of_both_topics(store):
    assert store.topic("t").offsets()[0].end == 1
    assert store.revert_topic("t").read(metadata=["_offset"]).read_all()["_offset"].to_pylist() == [3, 4, 5]


def test_stream_passes_the_revert_with_the_option_and_its_checkpoint(store, saved):
    store.revert_topic("t").push({"id": 4, "n": 1})
    with pytest.raises(jjq.DataLoss, match="skipChangeCommits and the same checkpoint"):
        drain(readers.stream(store), saved["checkpoint"])
    assert drain(skipping(store), saved["checkpoint"])[1] == [4]
