"""A truncated index without a reboot neither blocks writers nor loses records."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import jjq
from jjq.errors import DamagedSegment
from jjq.format.codec import ENTRY_SIZE
from jjq.recovery import repair
from tests.crash.checks import open_alone
from tests.support.stores import assert_intact, paths, roll

VALUES = [b"%d" % i for i in range(12)]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    with open_alone(tmp_path) as store:
        topic = store.create_topic("t")
        for value in VALUES:
            topic.push(value)
    return tmp_path


@pytest.fixture
def held(path: Path) -> Iterator[jjq.Topic]:
    """The topic, in a process that has its file open and knows the contents."""
    with open_alone(path) as store:
        store.topic("t").push(b"known")
        yield store.topic("t")


def cut(path: Path, length: int, pattern: str = "*.index") -> None:
    (file,) = paths(path, pattern)
    os.truncate(file, length)


@pytest.mark.parametrize("entries", [0, 1, 5, len(VALUES)])
def test_appender_with_the_file_open_gets_an_error(entries: int, held: jjq.Topic, path: Path) -> None:
    cut(path, entries * ENTRY_SIZE)
    for _ in range(2):
        with pytest.raises(DamagedSegment, match="jjq repair"):
            held.push(b"next")


@pytest.mark.parametrize(
    "append",
    [
        lambda store: store.topic("t").push(b"next"),
        lambda store: store.topic("t").push_many([b"next"], atomic=True),
        lambda store: store.alter_topic("t", sync="none"),
    ],
    ids=["push", "link", "alter"],
)
@pytest.mark.parametrize("entries", [1, 5, len(VALUES) - 1])
def test_appender_that_opens_the_file_gets_an_error_and_repair_loses_nothing(
    entries: int, append: Callable[[jjq.Store], object], path: Path
) -> None:
    cut(path, entries * ENTRY_SIZE)
    with open_alone(path) as store, pytest.raises(DamagedSegment, match="jjq repair"):
        append(store)
    repair(path)
    with open_alone(path) as store:
        topic = store.topic("t")
        topic.push(b"next")
        assert topic.read().read_all()["value"].to_pylist() == [*VALUES, b"next"]
        assert_intact(store)


@pytest.mark.parametrize(
    "drop", [lambda store: store.topic("t").empty(), lambda store: store.delete_topic("t")], ids=["empty", "delete"]
)
def test_file_with_a_truncated_index_can_be_dropped(drop: Callable[[jjq.Store], object], path: Path) -> None:
    cut(path, 5 * ENTRY_SIZE)
    with open_alone(path) as store:
        drop(store)
        assert_intact(store)


def test_nothing_is_appended_when_the_file_and_its_index_are_empty(path: Path) -> None:
    cut(path, 0)
    cut(path, 0, "*.arrows")
    with open_alone(path) as store, pytest.raises(DamagedSegment, match="index"):
        store.topic("t").push(b"next")


@pytest.mark.parametrize("rolled", [False, True], ids=["active", "rolled"])
@pytest.mark.parametrize("entries", [1, 2, len(VALUES)])
@pytest.mark.slow
def test_rebuilt_catalog_finds_records_missing_from_the_index(entries: int, rolled: bool, path: Path) -> None:
    """Appends do not sync the index, so a power cut may leave a new file with an empty one."""
    if rolled:
        with open_alone(path) as store:
            roll(store, "t")
    [index] = [each for each in paths(path, "*.index") if each.stat().st_size > 2 * ENTRY_SIZE]
    os.truncate(index, entries * ENTRY_SIZE)
    for each in path.glob("catalog.db*"):
        each.unlink()
    repair(path)
    with open_alone(path) as store:
        assert store.topic("t").read().read_all()["value"].to_pylist() == VALUES
        store.topic("t").push(b"next")
        assert_intact(store)
