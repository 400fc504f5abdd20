"""Store format 2, which has a cold store, keeps opening."""

from pathlib import Path

import pytest

import jjq
from jjq import recovery
from tests.compat.cases import releases_since
from tests.compat.harness import V0_1, V0_2, Release
from tests.support.cold import evict_everything, maintain, numbered, values
from tests.support.stores import assert_intact


@pytest.mark.parametrize(("source", "end"), [("catalog", 35), ("sidecars", 35), ("bucket", 30)])
@pytest.mark.parametrize("release", releases_since(V0_2))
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
