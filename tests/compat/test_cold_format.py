"""Store format 2, which has a cold store, keeps opening, and coexists with the first release."""

from pathlib import Path

import pytest

import jjq
from jjq import recovery
from tests.compat.harness import V0_1, V0_2, Release, broker, since
from tests.support.cold import evict_everything, history, maintain, numbered, values
from tests.support.stores import assert_intact


@pytest.mark.parametrize(("source", "end"), [("catalog", 35), ("sidecars", 35), ("bucket", 30)])
@pytest.mark.parametrize("release", since(V0_2), ids=str)
def test_recorded_store_opens(tmp_path: Path, release: Release, source: str, end: int) -> None:
    path = release.unpack("cold_store", tmp_path) / "store"
    if source == "sidecars":
        for file in path.glob("catalog*.db*"):
            file.unlink()
        recovery.repair(path)
    elif source == "bucket":
        recovery.restore(tmp_path / "bucket", path := tmp_path / "restored")
    with jjq.open(path, maintenance=False) as store:
        store.set_cold_store(tmp_path / "bucket", adopt=True)
        maintain(store)
        assert values(store.topic("t")) == numbered(0, end)
        with store.open_object(store.create_subscriber("files", start="earliest").pop()) as file:
            assert file.read() == b"large"
        assert assert_intact(store).unknown == []


def test_reader_of_a_released_store_follows_its_first_eviction(tmp_path: Path) -> None:
    path = V0_1.unpack("store", tmp_path) / "store"
    with jjq.open(path, read_only=True, hot_bytes=0) as reader:
        before = values(reader.topic("log"))
        with jjq.open(path, maintenance=False) as store:
            store.set_cold_store(tmp_path / "bucket")
            evict_everything(store)
        assert not reader.topic("log").segments()[0].local
        assert values(reader.topic("log")) == before


@pytest.mark.slow
@pytest.mark.rotated(V0_1)
def test_release_uses_a_store_until_it_has_a_cold_store_and_then_needs_a_broker(tmp_path: Path) -> None:
    path = tmp_path / "store"
    program = """import jjq, sys
with getattr(jjq, sys.argv[1])(sys.argv[2]) as store:
    topic = store.topic("t")
    print(store.maintain().errors, store.verify().ok, topic.segments()[0].state, len(topic.read().read_all()))"""
    with jjq.open(path, maintenance=False) as store:
        history(store)
        maintain(store)
        assert V0_1.python("-c", program, "open", path) == "[] True sealed 30\n"
        store.set_cold_store(tmp_path / "bucket")
        assert maintain(store).evicted == 3
    with pytest.raises(AssertionError, match="format 2"):
        V0_1.python("-m", "jjq", "repair", "--store", path)
    with broker(path, "--no-http") as addresses:
        assert V0_1.python("-c", program, "connect", addresses["flight"]) == "[] True sealed 30\n"
