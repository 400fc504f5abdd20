"""Pipes over HTTP, their metrics, and their permissions."""

import pytest

import jjq
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings
from tests.support.brokers import create_token_secret
from tests.support.http import RunningServer


def test_routes_and_metrics(front: RunningServer) -> None:
    front.store.create_topic("orders").push_many([b'{"id": 1, "at": 1000}', b"junk", b'{"id": 2}'])
    preview = front.json("GET", "/api/topics/orders/pipe-preview")
    assert preview["columns"] == [{"name": "id", "type": "int64"}, {"name": "at", "type": "int64"}]
    assert (preview["sampled"], preview["rejected"]) == (3, 1)
    body = {"source": "orders", "target": "table", "key": "id", "schema": {"at": "timestamp"}, "epoch_unit": "s"}
    assert front.json("POST", "/api/pipes", json=body, status=201)["lag"] == 3
    assert front.code("POST", "/api/pipes", json=body) == (409, "pipe_exists")
    front.store.run_pipes()
    [pipe] = front.json("GET", "/api/pipes")["pipes"]
    assert (pipe["state"], pipe["positions"]) == ("stopped", {"0": 1})
    assert front.json("GET", "/api/stats")["pipes"] == [pipe] == [front.json("GET", "/api/pipes/table")]
    labels, metrics = '{pipe="table",source="orders",target="table"}', front.client.get("/metrics").text.splitlines()
    for name, value in {"lag_records": 2, "rows_total": 1, "dead_total": 0, "stopped": 1, "delayed": 0}.items():
        assert f"jjq_pipe_{name}{labels} {value}.0" in metrics
    front.json("POST", "/api/pipes/table/resume?skip=true", status=204)
    assert [(each.rows, each.dead) for each in front.store.run_pipes()] == [(2, 1)]
    assert front.store.topic("table").get(1)["at"].timestamp() == 1000
    front.json("POST", "/api/pipes/table/pause", status=204)
    assert front.store.pipe("table").state == "paused"
    front.json("DELETE", "/api/pipes/table", status=204)
    assert front.code("GET", "/api/pipes/table") == (404, "pipe_not_found")
    assert front.code("GET", "/api/topics/table/pipe-preview") == (400, "schema_mismatch")


def test_permissions(tmp_path) -> None:
    path = tmp_path / "store"
    rights = {
        "root": {"admin": "*"},
        "owner": {"read": "orders", "admin": "table*"},
        "reader": {"read": "*"},
        "blind": {"admin": "table*"},
    }
    secrets = {name: create_token_secret(path, name, **each) for name, each in rights.items()}
    broker = Broker(ServerSettings(store=path, flight_port=0, http_port=0))
    url = broker.start().flight
    root, owner, reader, blind = clients = [jjq.connect(url, token=each) for each in secrets.values()]
    try:
        root.create_topic("orders")
        root.create_topic("private")
        for client, source, settings in [
            (reader, "orders", {}),
            (blind, "orders", {}),
            (owner, "private", {}),
            (owner, "orders", {"format": "avro", "registry": "http://127.0.0.1:1"}),
            (owner, "orders", {"dead_letter": "private"}),
            (owner, "orders", {"name": "private"}),  # which would create private.dead
        ]:
            with pytest.raises(jjq.Forbidden):
                client.create_pipe(source, "table", **settings)
        owner.create_pipe("orders", "table")
        root.create_pipe("private", "secret")
        with pytest.raises(jjq.PipeExists):
            owner.create_pipe("orders", "table", name="secret", exist_ok=True)
        assert [[pipe.name for pipe in each.pipes()] for each in (reader, owner, blind)] == [
            ["secret", "table"],
            ["table"],
            [],
        ]
        assert len(owner.stats("orders")["pipes"]) == 1
        root.create_topic("table", schema={"id": int})
        assert blind.stats("table")["pipes"] == []
    finally:
        for each in clients:
            each.close()
        broker.stop()
