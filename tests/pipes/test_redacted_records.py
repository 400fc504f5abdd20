"""Redaction beside pipes, producers and maintenance."""

import pytest

import jjq
from tests.support.cold import maintain
from tests.support.redaction import (
    records,
    short_recheck,  # noqa: F401
    visits,
    without,
)

PEOPLE = [b'{"id": 1, "name": "Ann"}', b'{"id": 2, "name": "Bob"}']


def names(store):
    return [row["name"] for row in records(store, "people")]


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"key": "id"}, {"on_error": "stop"}])
def test_a_pipe_skips_redacted_records(store, settings):
    source = store.create_topic("raw")
    store.create_pipe("raw", "people", **settings)
    for values in (PEOPLE[1:], PEOPLE, PEOPLE[1:]):
        source.push_many(values, keys=["1"] * len(values))
        store.redact("raw", "contains(value, 'Bob')")
        (pipe,) = store.run_pipes()
        assert (pipe.state, pipe.lag, pipe.dead) == ("running", 0, 0)
    assert names(store) == ["Ann"]


def test_redacting_the_record_that_stopped_a_pipe_clears_its_problem(store):
    store.create_topic("raw").push_many([b'{"id": "Bob"}', PEOPLE[0]])
    store.create_pipe("raw", "people", name="p", schema={"id": int}, on_error="stop")
    assert "Bob" in store.run_pipes()[0].problem
    store.redact("raw", "contains(value, 'Bob')")
    assert store.run_pipes()[0].problem is None
    assert names(store) == ["Ann"]


@pytest.mark.slow
@pytest.mark.parametrize("columns", [None, ["_key"]])
def test_a_rebuild_of_a_redacted_table_needs_consent(store, columns):
    store.create_topic("raw").push_many(PEOPLE, keys=["ann", "bob"])
    store.create_pipe("raw", "people", name="p")
    store.run_pipes()
    assert store.redact("people", "id = 2", columns=columns) == 1
    store.alter_topic("people", sync="none")
    with pytest.raises(jjq.InvalidArgument):
        store.rebuild_pipe("p")
    assert [row["_key"] for row in records(store, "people")] == [b"ann", None]
    store.redact("raw", "_key = 'bob'")
    store.rebuild_pipe("p", accept_loss=True)
    store.rebuild_pipe("p")
    assert names(store) == ["Ann"]


@pytest.mark.slow
def test_pushes_and_compaction_between_the_steps_lose_nothing(store):
    def interfere(*_):
        topic.push({"user": 117, "email": "later"})
        store.alter_topic("visits", segment_bytes=20_000)
        maintain(store)

    topic = visits(store)
    before = records(store)
    assert store.redact("visits", "user IN (5, 117, 250)", progress=interfere) == 4
    after = records(store)
    assert after[:302] == without(before, {5, 117, 250})
    assert {row["email"] for row in after[302:]} == {"later"}
    assert store.verify().ok


@pytest.mark.slow
def test_records_that_expire_during_the_search_are_skipped(store, monkeypatch):
    def expire(*_):
        topic.trim(200)
        maintain(store)

    monkeypatch.setattr("jjq.engine.redaction.run.BATCH_BYTES", 1000)
    topic = visits(store)
    before = records(store)
    assert store.redact("visits", "contains(_key, '-117@')", progress=expire) == 1
    assert records(store) == without(before[200:], {117})
