"""The action `look_up`, and the client's use of it."""

import struct
from unittest import mock

import pytest

import jjq
from jjq.client.connection import Connection
from jjq.server.auth.guard import Guard
from jjq.server.auth.tokens import TokenFile
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings


@pytest.fixture
def local(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        for name in ("t", "private"):
            store.create_topic(name, schema={"id": int}, key="id", sync="none").push({"id": 1})
        yield store


@pytest.fixture
def remote(local):
    """The topic `t`, which is all that the client's token may read."""
    secret, _ = TokenFile(local.path / "tokens.json").create("reader", read=("t",))
    settings = ServerSettings(store=local.path, flight_port=0)
    server = FlightServer(local, settings, Guard(settings))
    with jjq.connect(f"jjq://127.0.0.1:{server.start()}", token=secret, retry_s=0) as client:
        yield client.topic("t")
    server.stop(30)


def look_up(topic, **changes):
    arguments = {"topic_id": topic.id, "name": "t", "schema_version": topic.schema_version, "columns": ["id"]}
    arguments |= {"metadata": [], "keys": b"1", "key_offsets": struct.pack("<2i", 0, 1)}
    return topic._log._session.connection.ask("look_up", **arguments | changes)


def test_a_get_is_one_request(remote):
    with mock.patch.object(
        Connection, "call_with_retries", autospec=True, side_effect=Connection.call_with_retries
    ) as request:
        assert remote.get(1) == {"id": 1}
    assert request.call_count == 1


def test_a_lookup_needs_permission_to_read(local, remote):
    assert look_up(remote) is not None
    with pytest.raises(jjq.Forbidden):
        look_up(remote, topic_id=local.topic("private").id, name="private")


@pytest.mark.parametrize("key_offsets", [b"", "text", struct.pack("<2i", 0, 9), struct.pack("<3i", 0, -5, 1)])
def test_invalid_key_offsets_are_refused(remote, key_offsets):
    with pytest.raises(jjq.InvalidArgument):
        look_up(remote, key_offsets=key_offsets)
