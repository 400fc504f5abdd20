"""Several processes create the same store concurrently."""

from multiprocessing.synchronize import Barrier
from pathlib import Path

import pytest

import jjq
from jjq.directory import layout
from tests.support.child_processes import CONTEXT
from tests.support.stores import assert_intact

pytestmark = pytest.mark.slow


def open_many(places: list[Path], barrier: Barrier) -> None:
    for place in places:
        barrier.wait()
        with jjq.open(place) as store:
            store.create_topic("t", exist_ok=True).push(b"x")


def test_concurrent_first_opens_create_one_store(tmp_path: Path) -> None:
    barrier = CONTEXT.Barrier(4, timeout=60)
    places = [tmp_path / str(number) for number in range(40)]
    processes = [CONTEXT.Process(target=open_many, args=(places, barrier)) for _ in range(4)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    assert [process.exitcode for process in processes] == [0] * 4
    for place in places:
        with jjq.open(place) as store:
            assert [topic.name for topic in store.topics()] == ["t"]
            assert store.topic("t").offsets()[0].end == 4
        assert_intact(place)


def test_a_catalog_and_topic_created_during_an_open_are_not_taken_for_a_lost_catalog(tmp_path, monkeypatch):
    list_topics = layout.topic_directories

    def overtaken(root):
        monkeypatch.undo()
        with jjq.open(root) as other:
            other.create_topic("t").push(b"first")
        return list_topics(root)

    monkeypatch.setattr(layout, "topic_directories", overtaken)
    with jjq.open(tmp_path / "store") as store:
        assert store.topic("t").push(b"second").offset == 1
