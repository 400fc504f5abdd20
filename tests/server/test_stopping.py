"""A stopping broker takes no more work, and no client or store keeps it running."""

import signal
import sys
import threading

import pyarrow as pa
import pytest
from pyarrow import flight

import jjq
from jjq.server.settings import ServerSettings
from tests.support.brokers import serving
from tests.support.flight import start  # noqa: F401 - a fixture
from tests.support.proxy import proxy
from tests.support.shared import wait_until

DOCKER_S = 10  # after which it kills a container


@pytest.mark.parametrize("value", [b"plain", {"id": 1}, pa.table({"id": range(5000)})], ids=["value", "row", "table"])
def test_open_stream_takes_no_push_after_the_stop_has_begun(start, tmp_path, monkeypatch, value):  # noqa: F811
    monkeypatch.setattr("jjq.client.log.AppendStreams.close_idle", lambda *_, **__: None)
    server, port = start()
    with jjq.connect(f"jjq://127.0.0.1:{port}", retry_s=0) as store, jjq.open(tmp_path, maintenance=False) as embedded:
        topic = store.create_topic("t", schema=None if isinstance(value, bytes) else {"id": "int64"})
        push = topic.push_table if isinstance(value, pa.Table) else topic.push
        push(value)
        before = embedded.topic("t").offsets()
        (stopping := threading.Thread(target=server.stop, args=[600])).start()
        wait_until(lambda: server._state.stopping)
        with pytest.raises(jjq.BrokerUnavailable):
            push(value)
        stopping.join()
        assert embedded.topic("t").offsets() == before


def test_stream_of_a_generic_client_ends_at_its_next_batch(start, tmp_path):  # noqa: F811
    (server, port), batch = start(), pa.record_batch({"id": [1]})
    with jjq.open(tmp_path, maintenance=False) as store, flight.connect(f"grpc://127.0.0.1:{port}") as client:
        topic = store.create_topic("t", schema=batch.schema)
        writer, reader = client.do_put(flight.FlightDescriptor.for_path("t"), batch.schema)
        writer.write_batch(batch)
        reader.read()
        (stopping := threading.Thread(target=server.stop, args=[600])).start()
        wait_until(lambda: server._state.stopping)
        writer.write_batch(batch)
        with pytest.raises(flight.FlightUnavailableError):
            writer.close()
        stopping.join()
        assert topic.offsets()[0].end == 1


@pytest.mark.exhaustive
def test_frozen_consumer_does_not_hold_the_broker_until_it_is_killed(tmp_path):
    assert ServerSettings(store=tmp_path).stop_grace_s <= 3
    with serving(tmp_path / "store") as broker, proxy(broker.port) as relay, jjq.connect(relay.url, retry_s=0) as store:
        store.create_topic("t")
        assert store.create_subscriber("t").poll(1, 0.01) == []
        relay.hang()  # with its stream open
        broker.process.send_signal(signal.SIGTERM)
        assert broker.process.wait(DOCKER_S) == 0
        assert any("disconnecting" in line["message"] for line in broker.log())
        relay.flow()


@pytest.mark.slow
def test_broker_exits_although_its_store_does_not_close(tmp_path):
    program = "import sys, time, jjq.cli; jjq.Store.close = lambda _: time.sleep(600); jjq.cli.main(sys.argv[2:])"
    with serving(tmp_path / "store", through=[sys.executable, "-c", program]) as broker:
        with jjq.connect(broker.flight) as store:
            store.create_topic("t", sync="none").push(b"acknowledged")
        broker.process.send_signal(signal.SIGTERM)
        assert broker.process.wait(DOCKER_S) == 0
        assert broker.log()[-1]["level"] == "warning"
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        assert store.topic("t").read().read_all()["value"].to_pylist() == [b"acknowledged"]
