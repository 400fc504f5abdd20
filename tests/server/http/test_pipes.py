"""Pipes over HTTP, their metrics, and their permissions."""

import contextlib

import pytest

import jjq
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings
from tests.support.brokers import create_token_secret
from tests.support.http import RunningServer


@pytest.mark.slow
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


@pytest.mark.slow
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


def test_rescue_alter_and_rebuild(front: RunningServer) -> None:
    front.store.create_topic("orders").push_many([b'{"n": 1}', b'{"n": 2}', b'{"n": "many"}'])
    assert front.json("GET", "/api/topics/orders/pipe-preview?rescue=true")["rescued"] == 1
    front.json("POST", "/api/pipes", json={"source": "orders", "target": "table", "epoch_unit": "s"}, status=201)
    assert (
        front.json("PATCH", "/api/pipes/table", json={"on_error": "rescue", "epoch_unit": None})["epoch_unit"] is None
    )
    front.store.run_pipes()
    assert (
        'jjq_pipe_rescued_total{pipe="table",source="orders",target="table"} 1.0' in front.client.get("/metrics").text
    )
    front.json("POST", "/api/pipes/table/rebuild", status=204)
    assert front.json("GET", "/api/pipes/table")["rebuild"]["lag"] == 3
    front.json("DELETE", "/api/pipes/table/rebuild", status=204)
    front.json("POST", "/api/pipes/table/rebuild", json={"schema": {"n": "string"}}, status=204)
    front.store.run_pipes()
    assert front.store.topic("table").read().read_all()["n"].to_pylist() == ["1", "2", "many"]


@pytest.mark.slow
def test_creator_reads_only_the_dead_letters_of_its_own_pipe(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("jjq.engine.pipes.runner._REFRESH_S", 0.02)
    rights = {
        "root": {"admin": "*"},
        "owner": {"read": "orders", "write": "*", "admin": "*table"},
        "blind": {"admin": "*table"},
    }
    secrets = [create_token_secret(tmp_path / "store", name, **each) for name, each in rights.items()]
    with contextlib.ExitStack() as stack:
        broker = Broker(ServerSettings(store=tmp_path / "store", flight_port=0, http_port=0))
        stack.callback(broker.stop)
        url = broker.start().flight
        root, owner, blind = (stack.enter_context(jjq.connect(url, token=each)) for each in secrets)
        root.create_topic("orders").push_many([b"junk", b'{"id": 1}'])
        root.create_topic("b-table.dead").push(b"private")
        owner.create_pipe("orders", "a-table")
        owner.create_pipe("orders", "b-table")
        for run in (owner.run_pipes, lambda: owner.rebuild_pipe("a-table")):
            run()
            assert owner.topic("a-table.dead").read().read_all()["value"].to_pylist() == [b"junk"]
        for call in (
            lambda: owner.topic("b-table.dead").read().read_all(),
            lambda: owner.rebuild_pipe("b-table", accept_loss=True),
            lambda: owner.alter_pipe("a-table", registry=url.replace("grpc", "http")),
            lambda: blind.topic("a-table.dead").read().read_all(),
            lambda: blind.alter_pipe("a-table", on_error="rescue"),
            lambda: blind.rebuild_pipe("a-table"),
        ):
            with pytest.raises((jjq.Forbidden, jjq.PipeNotFound)):
                call()


@pytest.mark.slow
def test_protobuf_schema_is_sent_as_content_and_decodes_records_for_display(front: RunningServer, tmp_path) -> None:
    front.store.create_topic("orders").push_many([b"\x08\1\x10\2", b"\xff"])
    (path := tmp_path / "a.proto").write_text('syntax = "proto3"; message Order { int32 id = 1; }')
    body = {"source": "orders", "target": "table", "format": "protobuf"}
    assert front.code("POST", "/api/pipes", json=body | {"proto": str(path)}) == (400, "invalid_argument")
    assert front.json("POST", "/api/pipes", json=body | {"proto": path.read_text()}, status=201)["message"] == "Order"
    front.store.run_pipes()
    pipe = front.json("GET", "/api/pipes/table")
    assert (pipe["format"], pipe["rows"], pipe["dead"], len(pipe["warnings"])) == ("protobuf", 1, 1, 1)
    records = front.json("GET", "/api/topics/orders/records?start=earliest&decode=true")["records"]
    assert [record.get("decoded") for record in records] == [{"id": 1, "#2": [2]}, None]
    assert front.json("PATCH", "/api/pipes/table", json={"max_columns": 9})["warnings"] == pipe["warnings"]
    assert front.json("PATCH", "/api/pipes/table", json={"warnings": None})["warnings"] == []
