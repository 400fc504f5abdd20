"""A call that names its topic works even if the topic is corrected just after any of the call's lookups."""

import itertools
import os

import pyarrow as pa
import pytest

import jjq
from jjq.access.by_name import across_replacements, by_name
from jjq.api.damage import describe_existing
from jjq.engine import stats
from jjq.server.http.routes.topics import _segments
from jjq.server.nsq.routes import _empty_topic
from jjq.server.operations.topics import TopicHandles
from tests.support.interference import change_before, erase_before

THREE_CORRECTIONS = ["n = 0", "n = 1", "n = 2"]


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


def empty_as_nsq(store):
    _empty_topic(store, "t")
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
    *(alter, delete, empty, empty_as_nsq, pause, rename, subscribe, open_channel, reset_group),
    *(delete_rows, overwrite_rows, redact, describe, list_segments),
]


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t", schema={"n": int, "name": str})
        topic.push_many([{"n": n, "name": f"n{n}"} for n in (0, 1, 2, 100, 101)])
        yield store


@pytest.mark.slow
@pytest.mark.sampled(14)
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


@pytest.mark.slow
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
    assert by_name(store.topic, recreate_once, retries_replacements=True) == store.topic("t").id


def test_call_that_keeps_its_old_handle_fails(store):
    old = store.topic("t")
    store.delete_rows("t", "n = 0")
    with pytest.raises(jjq.TopicDeleted):
        by_name(store.topic, lambda _: old.refresh())
    with pytest.raises(jjq.TopicDeleted):
        across_replacements(old.refresh)


def correct_at_first_step(store):
    steps = itertools.count()

    def progress(*_):
        if next(steps) == 0:
            store.delete_rows("t", "n = 0")

    return progress


@pytest.mark.slow
def test_running_redaction_continues_in_the_corrected_topic(store):
    assert store.redact("t", "n = 100", columns=["name"], progress=correct_at_first_step(store)) == 1
    assert store.topic("t").read().read_all()["name"].to_pylist() == ["n1", "n2", None, "n101"]


def test_redaction_by_offset_never_moves_to_other_records(store):
    with pytest.raises(jjq.TopicDeleted):
        store.redact("t", "_offset = 3", columns=["name"], progress=correct_at_first_step(store))
    assert store.topic("t").read().read_all()["name"].to_pylist() == ["n1", "n2", "n100", "n101"]


def test_listing_includes_a_corrected_topic(store, monkeypatch):
    erase_before(monkeypatch, jjq.Topic, "describe", store, THREE_CORRECTIONS)
    descriptions = describe_existing(store.topics(), jjq.Topic.describe, [])
    assert [(topic["name"], topic["records"]) for topic in descriptions] == [("t", 2)]


def check_stats_across_corrections(store, monkeypatch, owner, method, conditions):
    store.create_subscriber("t", "reader", start="latest").close()
    store.channel("t", "work", create=True, start="latest").close()
    erase_before(monkeypatch, owner, method, store, conditions)
    found = store.stats("t")
    assert [topic["id"] for topic in found["topics"]] == [store.topic("t").id]
    assert [subscriber["name"] for subscriber in found["subscribers"]] == ["reader"]
    assert [channel["name"] for channel in found["channels"]] == ["work"]


def test_stats_include_a_corrected_topic_and_its_consumers(store, monkeypatch):
    check_stats_across_corrections(store, monkeypatch, stats, "_topic_figures", THREE_CORRECTIONS)


@pytest.mark.slow
def test_shared_stats_include_a_corrected_topic_and_its_consumers(shared, monkeypatch):
    store = shared.open()
    store.create_topic("t", schema={"n": int}).push_many([{"n": n} for n in range(4)])
    check_stats_across_corrections(store, monkeypatch, store.context.storage, "figures", THREE_CORRECTIONS)


def test_verify_finds_damage_in_a_topic_that_is_corrected_meanwhile(store, monkeypatch):
    def correct_and_damage(condition):
        store.delete_rows("t", condition)
        store.erase_replaced("t")
        segment = store.topic("t").segments()[0]
        os.remove(segment.path)

    change_before(monkeypatch, store.context.catalog, "stored_bytes", correct_and_damage, ["n = 1"])
    assert [(problem.code, problem.topic) for problem in store.verify().problems] == [("missing", "t")]


@pytest.mark.slow
@pytest.mark.parametrize("uses_handle", [False, True])
def test_stage_writes_after_several_corrections(store, monkeypatch, uses_handle):
    target = store.topic("t") if uses_handle else "t"
    with store.stage() as stage:
        unused = erase_before(monkeypatch, stage, "_write", store, THREE_CORRECTIONS)
        stage.write(target, pa.table({"n": [102], "name": ["new"]}))
        store.commit(stage.finish())
    assert unused == []
    assert kept(store) == [100, 101, 102]


def test_broker_does_not_repeat_a_push_that_the_successor_may_have(store):
    def push_and_lose_the_reply(topic):
        topic.push({"n": 102, "name": "new"})
        store.delete_rows("t", "n = 0")
        raise jjq.TopicDeleted("the topic was replaced", outcome="unknown")

    with pytest.raises(jjq.TopicDeleted):
        TopicHandles(store.topic_on_first_use).push("t", push_and_lose_the_reply)
    assert kept(store) == [100, 101, 102]


@pytest.mark.slow
def test_query_starts_after_many_corrections(store, monkeypatch):
    store.topic("t").push_many([{"n": n, "name": ""} for n in range(3, 11)])
    erase_before(monkeypatch, store.backend, "offsets", store, [f"n = {n}" for n in range(11)])
    assert store.sql("SELECT n FROM t ORDER BY n").fetchall() == [(100,), (101,)]


def test_query_does_not_find_a_topic_that_is_deleted_as_it_starts(store, monkeypatch):
    change_before(monkeypatch, store.backend, "offsets", store.delete_topic, ["t"])
    with pytest.raises(jjq.TopicNotFound):
        store.sql("SELECT n FROM t")
