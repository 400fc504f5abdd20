"""A failed or killed `push_file` neither loses nor leaks its object."""

import contextlib
from pathlib import Path

import pytest

import jjq
from jjq.base.clock import now_us
from jjq.engine.write import objects
from tests.crash.checks import open_alone
from tests.support.crashes import copy_store, dies
from tests.support.disk_faults import CHANGES, Failing
from tests.support.large_objects import DAY_US, check_objects, kept, make, push, push_alone
from tests.support.stores import assert_intact


def check_goes_on(store: jjq.Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """After the crash the object is readable through its record, if any, and through a repeated push. Nothing leaks."""
    found = check_objects(store)
    unsure = store.context.catalog.driver.rows("objects") and not found
    if not found and not unsure:
        assert kept(store) == []  # the record is known to be absent, so the object is removed
    push(store)
    assert check_objects(store) == found + 1
    assert_intact(store)
    store.topic("t").empty()
    with monkeypatch.context() as patched:
        patched.setattr("jjq.directory.storage.now_us", lambda: now_us() + 3 * DAY_US)
        objects.sweep(store.context)
    assert (store.list_objects(), kept(store)) == ([], [])


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("part", [0.0, 0.5])
def test_push_killed_at_any_step_leaks_no_object(part: float, place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make(place / "template")
    number, unsure, alive = 0, 0, False
    while not alive:
        number += 1
        path = copy_store(place / "template", place / str(number))
        alive = not dies(lambda path=path: push_alone(path), number, part)  # type: ignore[misc]
        with open_alone(path) as store:
            objects.sweep(store.context)
            unsure += bool(store.list_objects()) and not check_objects(store)
            check_goes_on(store, monkeypatch)
    assert number > 10
    assert unsure <= 8  # only a kill between the note and the record keeps the object for a day


@pytest.mark.slow
def test_missing_object_is_reported_even_if_the_push_died_after_its_record(place: Path) -> None:
    make(place / "template")
    number, died, said = 0, True, 0
    while died:
        number += 1
        path = copy_store(place / "template", place / str(number))
        died = dies(lambda path=path: push_alone(path), number)  # type: ignore[misc]
        with open_alone(path) as store:
            records = check_objects(store)
            for each in kept(store):
                each.unlink()
            found = [why for _, why in objects.find_problems(store.context) if "missing" in why]
            assert found or not records
            said += bool(found)
    assert said > 1


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("for_good", [False, True], ids=["once", "until mended"])
def test_push_that_fails_at_any_step_leaks_no_object(
    for_good: bool, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make(place / "template")
    number, failing = 0, None
    while failing is None or failing.failed is not None:
        number += 1
        with open_alone(copy_store(place / "template", place / str(number))) as store:
            store.topic("t").push(b"opens the log")
            with Failing(number, CHANGES, for_good=for_good) as failing, contextlib.suppress(jjq.JjqError):
                push(store)
            check_goes_on(store, monkeypatch)
    assert number > 10


@pytest.mark.slow
def test_record_of_a_failed_push_that_appears_after_a_reboot_has_its_object(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The record reached the disk, but the entry that commits it did not."""
    make(place / "template")
    number, failing, found = 0, None, 0
    while failing is None or failing.failed is not None:
        number += 1
        monkeypatch.setattr("jjq.directory.storage.boot_id", lambda: "a boot")
        with open_alone(copy_store(place / "template", place / str(number))) as store:
            store.topic("t").push(b"opens the log")
            with Failing(number, CHANGES) as failing, contextlib.suppress(jjq.JjqError):
                push(store)
        monkeypatch.setattr("jjq.directory.storage.boot_id", lambda: "the next boot")
        with open_alone(place / str(number)) as store:
            objects.sweep(store.context)
            found += check_objects(store)
            assert_intact(store)
    assert found > 1


def test_interrupted_push_with_an_unknown_outcome_keeps_its_object(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make(place / "store")
    real = jjq.Topic.push

    def unsure(*arguments: object, **options: object) -> jjq.Position:
        real(*arguments, **options)  # type: ignore[arg-type]
        raise jjq.StoreError("the thread that wrote for this one was interrupted")

    with open_alone(place / "store") as store:
        with monkeypatch.context() as patched:
            patched.setattr(jjq.Topic, "push", unsure)
            with pytest.raises(jjq.StoreError):
                push(store)
        check_goes_on(store, monkeypatch)
