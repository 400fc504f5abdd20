"""A call that names its topic works even if the topic is corrected just after any of the call's lookups."""

import itertools

import pyarrow as pa
import pytest

import jjq
from jjq.access.by_name import by_name
from jjq.server.http.routes.topics import _segments


def kept(store, name="t"):
    """Return the numbers that no correction of this test deletes."""
    return sorted(store.topic(name).read(where="n >= 100").read_all()["n"].to_pylist())


def alter(store):
    store.alter_topic("t", partitions=2)
    return lambda: store.topic("t").partitions == 2


def delete(store):
    store.delete_topic("t")
    return lambda: store.topics() == []


def empty(store):
    store.empty_topic("t")
    return lambda: kept(store) == []


def pause(store):
    store.pause_topic("t", True)
    return lambda: store.topic("t").paused


def rename(store):
    store.rename_topic("t", "u")
    return lambda: kept(store, "u") == [100, 101]


def subscribe(store):
    store.create_subscriber("t", "reader", start="latest")
    return lambda: store.subscriber("reader").topic.id == store.topic("t").id


def open_channel(store):
    store.channel("t", "work", create=True, start="latest").close()
    return lambda: [channel.name for channel in store.channels("t")] == ["work"]


def reset_group(store):
    store.reset_group("group", "latest", topic="t", create=True)
    return lambda: [group.name for group in store.groups("t")] == ["group"]


def delete_rows(store):
    store.delete_rows("t", "n = 100")
    return lambda: kept(store) == [101]


def overwrite_rows(store):
    store.overwrite_topic("t", pa.table({"n": [102], "name": ["new"]}), where="n > 100")
    return lambda: kept(store) == [100, 102]


def redact(store):
    store.redact("t", "name = 'n100'", columns=["name"])
    return lambda: store.topic("t").read(where="n = 100").read_all()["name"].to_pylist() == [None]


def describe(store):
    topics = store.stats("t")["topics"]
    return lambda: [topic["name"] for topic in topics] == ["t"]


def list_segments(store):
    segments = _segments(store, "t")
    return lambda: len(segments) > 0


CALLS = [
    *(alter, delete, empty, pause, rename, subscribe, open_channel, reset_group),
    *(delete_rows, overwrite_rows, redact, describe, list_segments),
]


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t", schema={"n": int, "name": str})
        topic.push_many([{"n": n, "name": f"n{n}"} for n in (0, 1, 2, 100, 101)])
        yield store


@pytest.mark.parametrize("erases", [False, True])
@pytest.mark.parametrize("call", CALLS)
def test_call_reaches_the_successor(store, monkeypatch, call, erases):
    catalog = store.context.catalog
    look_up = catalog.topic
    lookups = itertools.count()

    def look_up_and_correct(name):
        row = look_up(name)
        if next(lookups) == 0:
            store.delete_rows("t", "n = 0")
            if erases:
                store.erase_replaced("t")
        return row

    with monkeypatch.context() as patch:
        patch.setattr(catalog, "topic", look_up_and_correct)
        has_worked = call(store)
    assert next(lookups) > 0
    assert has_worked()


def test_call_is_repeated_after_each_of_several_corrections(store):
    numbers = [0, 1, 2]

    def count_rows(find):
        topic = find("t")
        if numbers:
            store.delete_rows("t", f"n = {numbers.pop()}")
        topic.refresh()
        return len(topic.read().read_all())

    assert by_name(store.topic, count_rows) == 2


def test_recreated_topic_is_used_only_on_request(store):
    def recreate_once(find):
        topic = find("t")
        if topic.id == old_id:
            store.delete_topic("t")
            store.create_topic("t")
        topic.refresh()
        return topic.id

    old_id = store.topic("t").id
    with pytest.raises(jjq.TopicDeleted):
        by_name(store.topic, recreate_once)
    old_id = store.topic("t").id
    assert by_name(store.topic, recreate_once, follows_replacements=True) == store.topic("t").id


def test_call_that_keeps_its_old_handle_fails(store):
    old = store.topic("t")
    store.delete_rows("t", "n = 0")
    with pytest.raises(jjq.TopicDeleted):
        by_name(store.topic, lambda _: old.refresh())


def correct_at_first_step(store):
    steps = itertools.count()

    def progress(*_):
        if next(steps) == 0:
            store.delete_rows("t", "n = 0")

    return progress


def test_running_redaction_continues_in_the_corrected_topic(store):
    assert store.redact("t", "n = 100", columns=["name"], progress=correct_at_first_step(store)) == 1
    assert store.topic("t").read().read_all()["name"].to_pylist() == ["n1", "n2", None, "n101"]


def test_redaction_by_offset_never_moves_to_other_records(store):
    with pytest.raises(jjq.TopicDeleted):
        store.redact("t", "_offset = 3", columns=["name"], progress=correct_at_first_step(store))
    assert store.topic("t").read().read_all()["name"].to_pylist() == ["n1", "n2", "n100", "n101"]
