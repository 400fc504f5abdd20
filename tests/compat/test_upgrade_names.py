"""The upgrade steps for old module paths and `compression=None`."""

import importlib
import pickle
from pathlib import Path

import pytest

import jjq
from tests.compat.harness import V0_17

OLD_PATHS = {
    "jjq.batch": "PushFuture",
    "jjq.channel": "Channel Delivery",
    "jjq.objects": "ObjectInfo",
    "jjq.producer": "Producer",
    "jjq.pubsub": "PubSub",
    "jjq.staging": "Stage",
    "jjq.subscriber": "Subscriber",
    "jjq.topic": "Topic",
}

SAVES_PICKLES = """
import pickle, sys, jjq
with jjq.open(sys.argv[1]) as store:
    topic = store.create_topic("t")
    positions = topic.push_many(["a", "b"])
    with open(sys.argv[2], "wb") as file:
        pickle.dump((positions, topic.row, topic.config, jjq.ReadPoint.of(topic)), file)
"""


@pytest.mark.parametrize("module", OLD_PATHS)
def test_names_of_a_removed_module_are_in_the_package(module: str) -> None:
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(module)
    assert set(OLD_PATHS[module].split()) <= set(jjq.__all__)


@pytest.mark.slow
def test_topic_and_pickles_of_the_last_release_go_on(tmp_path: Path) -> None:
    V0_17.python("-c", SAVES_PICKLES, tmp_path / "store", tmp_path / "saved.pickle")
    positions, row, config, read_point = pickle.loads((tmp_path / "saved.pickle").read_bytes())
    with jjq.open(tmp_path / "store") as store:
        with pytest.raises(jjq.InvalidArgument):
            store.create_topic("t", compression=None, exist_ok=True)
        topic = store.create_topic("t", exist_ok=True)
        assert [position.offset for position in positions] == [0, 1]
        assert (row.id, config, read_point) == (topic.id, topic.config, jjq.ReadPoint.of(topic))
        store.alter_topic("t", compression=None)
        assert store.create_topic("t", compression=None, exist_ok=True).count() == 2
