"""Spark's writes and statements warn when they give a keyed topic a retention."""

import pyarrow as pa
import pytest
from pyspark.sql.types import StructType

from tests.support.adapter_requests import ID, NAME, USERS, Adapter
from tests.support.writers import save, sink

SCHEMA = StructType([ID, NAME])


def count_warnings(caplog):
    return sum("`history`" in message for message in caplog.messages)


@pytest.mark.parametrize(("properties", "expected"), [({"key": "id"}, 1), ({}, 0)])
def test_create_table_warns_only_with_a_key(store, caplog, properties, expected):
    Adapter(store).create("t", ID, NAME, properties=properties | {"retention": "1 day"})
    assert count_warnings(caplog) == expected


@pytest.mark.parametrize(("setting", "expected"), [("retention", 1), ("history", 0)])
def test_alter_table_warns_only_of_retention(store, caplog, setting, expected):
    store.create_topic("t", schema=USERS, key="id")
    adapter = Adapter(store)
    adapter.ask("alter", table=adapter.table("t"), schema=SCHEMA.json(), properties={setting: "1 day"})
    assert count_warnings(caplog) == expected


def test_write_that_creates_a_keyed_topic_warns_once(store, caplog):
    for _ in range(2):
        save(sink(store, key="id", retention="1 day"), pa.record_batch({"id": [1]}))
    assert count_warnings(caplog) == 1
