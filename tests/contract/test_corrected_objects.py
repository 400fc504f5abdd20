"""Large objects that are pushed while their topic is corrected."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from jjq.catalog.objects import ObjectCatalog
from jjq.engine.swaps.continuation import Handover
from jjq.engine.write import objects


@pytest.fixture
def topic(store):
    topic = store.create_topic("t", schema={"n": int})
    topic.push_many([{"n": n} for n in range(3)])
    return topic


def assert_object_is_kept(store, monkeypatch, numbers):
    store.erase_replaced("t")
    for margin_us in (objects._MARGIN_US, -1):
        monkeypatch.setattr(objects, "_MARGIN_US", margin_us)
        store.maintain(grace_us=0)
    records = store.create_subscriber("t", "s", start="earliest").poll(9)
    assert [record.value["n"] for record in records] == numbers
    with store.open_object(records[-1]) as file:
        assert file.read() == b"photo"


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("step", ["reserve", "begin", "set_position"])
def test_an_object_survives_corrections_between_the_steps_of_its_push(store, topic, monkeypatch, step):
    run, pending = getattr(ObjectCatalog, step), [0, 1]

    def correct_and_run(*arguments, **options):
        while pending:
            store.delete_rows("t", f"n = {pending.pop()}")
        run(*arguments, **options)

    monkeypatch.setattr(ObjectCatalog, step, correct_and_run)
    topic.push_file(b"photo", {"n": 3})
    assert_object_is_kept(store, monkeypatch, [2, 3])


@pytest.mark.slow
def test_an_object_survives_if_its_push_begins_during_the_swaps_transaction(store, topic, monkeypatch):
    commit, begin, has_begun, pushes = Handover.commit, ObjectCatalog.begin, threading.Event(), []

    def commit_and_push(*arguments):
        result = commit(*arguments)
        pushes.append(pool.submit(topic.push_file, b"photo", {"n": 3}))
        has_begun.wait(2)  # unless the transaction blocks the push
        return result

    monkeypatch.setattr(ObjectCatalog, "begin", lambda *given, **named: (has_begun.set(), begin(*given, **named)))
    monkeypatch.setattr(Handover, "commit", commit_and_push)
    with ThreadPoolExecutor(1) as pool:
        store.delete_rows("t", "n = 0")
        pushes[0].result()
    assert_object_is_kept(store, monkeypatch, [1, 2, 3])
