"""A pipe with a real schema registry. That version has no references, which `test_avro.py` covers."""

import pytest
from confluent_kafka.serialization import MessageField

import jjq
from tests.support.apicurio import apicurio
from tests.support.registry import record, serialized

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(900)]


def test_versions_keys_and_unknown_ids(tmp_path):
    with apicurio(tmp_path) as url, jjq.open(tmp_path / "store") as store:
        values = serialized(url, record("Order", id="int"), [{"id": 1}, {"id": 2}])
        values += serialized(url, record("Order", id="long", note=["null", "string"]), [{"id": 3, "note": "a"}])
        [key] = serialized(url, record("Key", id="int"), [{"id": 1}], field=MessageField.KEY)
        source = store.create_topic("orders")
        source.push_many([*values, b"\0\0\1\0\0\2"])
        source.push(None, key=key)
        store.create_pipe("orders", "table", format="avro", registry=url, key="id", on_error="dead_letter")
        store.create_pipe("orders", "wrong", format="avro", registry=url.replace("ccompat", "other"))
        assert [(each.state, each.rows, each.dead) for each in store.run_pipes()] == [
            ("running", 4, 1),
            ("delayed", 0, 0),
        ]
        rows = store.topic("table").table(columns=["id", "note"]).to_pylist()
        assert rows == [{"id": 2, "note": None}, {"id": 3, "note": "a"}]
