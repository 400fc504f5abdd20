"""Within a table's `history`, every correction's versions can be read and restored, and a vacuum shortens that once."""

import time
from datetime import UTC, datetime
from typing import NamedTuple

import pytest

import jjq
from jjq.engine.maintenance import vacuum
from jjq.engine.swaps import continuation
from jjq.history import continuation as continuation_record
from tests.support.tables import files_with
from tests.support.versions import ids

CORRECTIONS = 6


class State(NamedTuple):
    version: int
    time: datetime
    point: jjq.ReadPoint
    ids: list[int]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    """A successor remembers fewer of its predecessors than the table keeps."""
    monkeypatch.setattr(continuation, "_EARLIER_IDS", 2)
    monkeypatch.setattr(continuation_record, "_MAX_REMOVALS", 2)


def create(store, **settings):
    topic = store.create_topic("t", schema={"id": int, "name": str}, sync="none", compression=None, **settings)
    topic.push_many([{"id": n, "name": f"<{n}>"} for n in range(20)])


def state_of(topic):
    version = topic.versions(1)[0].version
    time.sleep(0.002)
    moment = datetime.now(UTC)
    time.sleep(0.002)
    return State(version, moment, jjq.ReadPoint.of(topic), ids(topic))


def delete_each(store, numbers, name="t"):
    """Deletes one row at a time, and returns the state before each delete."""
    states = []
    for number in numbers:
        states.append(state_of(store.topic(name)))
        assert store.delete_rows(name, f"id = {number}") == 1
    return states


def readable_versions(store):
    return [version.version for version in store.topic("t").versions() if version.readable]


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("change", ["rename", "revert", "column"])
def test_every_correction_is_read_and_restored(store, change):
    create(store, history="30 days")
    states = delete_each(store, range(4))
    name = "u" if change == "rename" else "t"
    if change == "rename":
        states.append(state_of(store.topic("t")))
        store.rename_topic("t", name)
    elif change == "revert":
        states.append(state_of(store.topic("t")))
        store.revert_topic("t")
    else:
        store.alter_topic("t", add_columns={"note": str})
    states += delete_each(store, range(4, 8), name)
    assert store.maintain().errors == []

    assert all(version.readable for version in store.topic(name).versions())
    for state in states:
        assert ids(store.topic(name), version=state.version) == state.ids
    for state in states[::2]:
        for target in ({"version": state.version}, {"time": state.time}, {"time": state.point}):
            restored_topic = store.restore_topic(name, **target)
            assert ids(restored_topic) == state.ids, target
    assert store.topic(name).config.replaced_history_us is not None


def test_error_advises_a_history_that_then_keeps_the_versions(store):
    create(store)
    (state,) = delete_each(store, [0])
    store.erase_replaced("t")
    for error, look_back in (
        (jjq.DataLoss, lambda: ids(store.topic("t"), version=state.version)),
        (jjq.DataLoss, lambda: store.restore_topic("t", state.time)),
        (jjq.InvalidArgument, lambda: store.restore_topic("t", state.point)),
        (jjq.TopicNotFound, lambda: store.revert_topic("t")),
    ):
        with pytest.raises(error) as caught:
            look_back()
        assert "history=" in caught.value.details["hint"]["python"]

    store.alter_topic("t", history="30 days")
    states = delete_each(store, range(1, CORRECTIONS))
    assert [ids(store.topic("t"), version=state.version) for state in states] == [state.ids for state in states]


def test_table_with_a_history_is_told_its_period_instead_of_advised_one(store):
    create(store, history="45 days")
    (state,) = delete_each(store, [0])
    store.erase_replaced("t")
    with pytest.raises(jjq.DataLoss, match="45") as caught:
        store.restore_topic("t", version=state.version)
    assert "history=" not in str(caught.value)


def test_keyed_table_gets_no_advice_about_history(store):
    create(store, key="id")
    state = state_of(store.topic("t"))
    store.swap_topic(store.draft_topic("t", schema={"id": int}, key="id"))
    store.erase_replaced("t")
    with pytest.raises(jjq.DataLoss) as caught:
        store.topic("t").table(version=state.version)
    assert not caught.value.details.get("hint")


def test_read_point_of_another_tables_replaced_topic_is_refused(store):
    create(store, history="30 days")
    (state,) = delete_each(store, [0])
    store.create_topic("other", schema={"id": int, "name": str})
    with pytest.raises(jjq.InvalidArgument):
        store.restore_topic("other", state.point)


@pytest.mark.slow
def test_vacuum_shortens_the_history_once(store, monkeypatch):
    create(store, history="30 days")
    config = store.topic("t").config
    states = delete_each(store, range(CORRECTIONS))
    store.vacuum("t", 1)
    assert len(readable_versions(store)) == CORRECTIONS + 2

    cutoff = round(states[2].time.timestamp() * 10**6)
    original = vacuum.Vacuum
    monkeypatch.setattr(vacuum, "Vacuum", lambda context, name, _: original(context, name, cutoff))
    store.vacuum("t", 1)

    assert min(readable_versions(store)) == states[2].version
    assert store.topic("t").config == config
    states += delete_each(store, range(CORRECTIONS, CORRECTIONS + 4))
    assert store.maintain().errors == []
    assert [ids(store.topic("t"), version=state.version) for state in states[2:]] == [s.ids for s in states[2:]]
    assert store.verify().problems == []


@pytest.mark.slow
@pytest.mark.parametrize("how", ["vacuum", "erase_replaced"])
def test_erasure_covers_every_replaced_topic(store, backend, directory, how):
    create(store, history="30 days")
    delete_each(store, range(CORRECTIONS))
    if how == "vacuum":
        store.vacuum("t", 0)
        assert [n for n in range(CORRECTIONS) if files_with(directory, f"<{n}>".encode())] == []
    else:
        store.erase_replaced("t")
    assert readable_versions(store) == [CORRECTIONS + 1]
    assert ids(store.topic("t")) == list(range(CORRECTIONS, 20))


@pytest.mark.slow
def test_redaction_covers_every_replaced_topic(store):
    create(store, history="30 days")
    states = delete_each(store, range(CORRECTIONS))
    store.redact("t", "id IN (0, 19)", columns=["name"])
    for state in states:
        rows = store.topic("t").read(version=state.version).read_all().to_pylist()
        assert rows == [{"id": n, "name": None if n in (0, 19) else f"<{n}>"} for n in state.ids]
