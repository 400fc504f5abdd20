"""After a killed push_file, the object stays only if its record exists, even in a topic without retention."""

import functools
import itertools
from pathlib import Path

import pytest

import jjq
from jjq.base.clock import now_us
from jjq.engine.write import objects
from tests.crash.checks import open_alone
from tests.support.crashes import copy_store, dies
from tests.support.large_objects import DAY_US, check_objects, kept, make, push, push_alone
from tests.support.stores import assert_intact, paths, roll


def sweep_after(store: jjq.Store, *days: int) -> None:
    for day in days:
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr("jjq.directory.storage.now_us", lambda day=day: now_us() + day * DAY_US)
            objects.sweep(store.context)


@pytest.mark.slow
def test_kill_at_every_step(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jjq.directory.storage.boot_id", lambda: "first")
    make(place / "template")
    seen = set()
    for step in itertools.count(1):
        monkeypatch.setattr("jjq.directory.storage.boot_id", lambda: "first")
        path = copy_store(place / "template", place / str(step))
        if not dies(functools.partial(push_alone, path), step):
            break
        with open_alone(path) as store:
            sweep_after(store, 0, 2)
        monkeypatch.setattr("jjq.directory.storage.boot_id", lambda: "second")
        with open_alone(path) as store:
            records = check_objects(store)
            assert len(kept(store)) == records
            assert [each.references for each in store.list_objects()] == [1] * records
            assert_intact(store)
        seen.add(records)
    assert seen == {0, 1}


def interrupted_push(store: jjq.Store) -> None:
    def interrupt(*args: object, **options: object) -> None:
        raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(jjq.Topic, "push", interrupt)
        with pytest.raises(KeyboardInterrupt):
            push(store)


def test_object_of_another_record_is_kept_and_counted_once(place: Path) -> None:
    make(place / "store")
    with open_alone(place / "store") as store:
        interrupted_push(store)
        push(store)
        sweep_after(store, 0, 2)
        assert check_objects(store) == 1
        assert [each.references for each in store.list_objects()] == [1]


def test_object_is_kept_while_the_topic_cannot_be_read(place: Path) -> None:
    make(place / "store")
    (segment,) = paths(place / "store", "*.arrows")
    with open_alone(place / "store") as store:
        roll(store, "t")
        interrupted_push(store)
        moved = segment.rename(place / "moved")
        sweep_after(store, 0, 2)
        assert len(kept(store)) == 1
        moved.rename(segment)
        sweep_after(store, 4)
        assert kept(store) == []
