"""Writes to a shared store that are stamped before they become visible."""

import json
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from unittest import mock

import psycopg
import pytest

import jjq
from jjq.postgres import sql
from jjq.postgres.driver import PostgresDriver
from jjq.postgres.sink import PostgresSink
from tests.support.shared import LARGE


@pytest.fixture
def topic(shared):
    created = shared.open().create_topic("t", schema={"id": int, "data": bytes}, key="id")
    created.push({"id": 1, "data": b"old"})
    return created


def sizes(topic, moment):
    return [len(each) for each in topic.table(moment)["data"].to_pylist()]


def test_a_large_push_counts_from_the_end_of_its_upload(topic):
    persist, moments = PostgresSink.persist, []

    def upload(*arguments):
        persisted = persist(*arguments)
        moments.append(datetime.now(UTC))
        return persisted

    with mock.patch.object(PostgresSink, "persist", upload):
        topic.push({"id": 1, "data": LARGE})
    assert (sizes(topic, moments[0]), sizes(topic, datetime.now(UTC))) == ([3], [len(LARGE)])


def test_a_read_waits_for_an_append_that_has_its_timestamp(shared, topic):
    reader = shared.handles.enter_context(jjq.open(shared.url, read_only=True)).topic("t")
    with mock.patch.object(PostgresDriver, "call", autospec=True, side_effect=PostgresDriver.call) as call:
        topic.push({"id": 1, "data": b"running"})
    (driver, name), values = call.call_args
    topic.push({"id": 1, "data": b"old"})
    part = json.loads(values["part"])
    values["part"] = json.dumps(part | {"batches": [batch | {"request": "again"} for batch in part["batches"]]})
    with ThreadPoolExecutor(1) as pool, psycopg.connect(shared.database.url) as writer:
        writer.execute("SELECT " + sql.query(driver.schema, name), values)
        found = pool.submit(sizes, reader, datetime.now(UTC))
        with pytest.raises(TimeoutError):
            found.result(0.3)
        writer.commit()
        assert found.result() == [7]


def test_a_resent_commit_keeps_its_time_unless_the_topic_has_producer_timestamps(shared, topic):
    store, call = shared.open(), PostgresDriver.call
    others = [store.create_topic(name, schema=topic.schema, **settings) for name, settings in _OTHERS.items()]

    def twice(*arguments, **values):
        call(*arguments, **values)
        return call(*arguments, **values)

    with store.stage() as stage, mock.patch.object(PostgresDriver, "call", twice):
        for each in (topic, *others):
            stage.write(each.name, topic.read().read_all())
        store.commit(stage.finish())
    assert shared.sql("SELECT topic_id, offsets::json FROM commit_times ORDER BY offsets::text") == [
        (others[0].id, {"0": 0}),
        (topic.id, {"0": 1}),
    ]
    store.delete_topic("t")
    store.delete_topic("plain")
    assert shared.sql("SELECT count(*) FROM commit_times") == [(0,)]


_OTHERS = {"plain": {}, "producer": {"key": "id", "timestamps": "producer"}}
