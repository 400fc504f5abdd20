"""Spark's writes and statements cannot give a keyed topic a new retention."""

import pyarrow as pa
import pytest
from pyspark.sql.types import StructType

import jjq
from tests.support.adapter_requests import ID, NAME, USERS, Adapter
from tests.support.old_settings import allowing_keyed_retention
from tests.support.writers import save, sink

SCHEMA = StructType([ID, NAME])


def test_create_table_refuses_a_key_with_a_retention(store):
    with pytest.raises(jjq.InvalidArgument):
        Adapter(store).create("t", ID, NAME, properties={"key": "id", "retention": "1 day"})
    assert "t" not in store
    Adapter(store).create("t", ID, NAME, properties={"key": "id", "retention": "none", "history": "7 days"})
    assert store.topic("t").config.history_us == 7 * 86_400_000_000


def test_alter_table_refuses_a_retention(store):
    config = store.create_topic("t", schema=USERS, key="id").config
    adapter = Adapter(store)
    with pytest.raises(jjq.InvalidArgument):
        adapter.ask("alter", table=adapter.table("t"), schema=SCHEMA.json(), properties={"retention": "1 day"})
    assert store.topic("t").config == config


def test_write_does_not_create_a_keyed_topic_with_a_retention(store):
    with pytest.raises(jjq.InvalidArgument):
        save(sink(store, key="id", retention="1 day"), pa.record_batch({"id": [1]}))
    assert "t" not in store


def test_write_may_repeat_the_retention_of_an_existing_keyed_topic(store):
    with allowing_keyed_retention():
        save(sink(store, key="id", retention="1 day"), pa.record_batch({"id": [1]}))
    save(sink(store, key="id", retention="1 day"), pa.record_batch({"id": [2]}))
    assert store.topic("t").table()["id"].to_pylist() == [1, 2]
