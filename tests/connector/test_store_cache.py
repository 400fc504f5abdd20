"""How long the connector keeps a store open."""

import pickle
import shutil
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

import jjq
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from pyspark_jjq import DefaultSource, store_cache, trust
from pyspark_jjq.options.parse import parse_source
from pyspark_jjq.stores import open_store
from tests.support.adapter_requests import Adapter
from tests.support.certificates import create_certificates
from tests.support.connector_stores import close_stores
from tests.support.ports import free_port
from tests.support.readers import ALL, values


@pytest.fixture(autouse=True)
def _empty_cache():
    close_stores()
    yield
    close_stores()


def still_open(stores):
    store_cache.close_unused()
    return [not store._closing for store in stores]


def test_only_stores_that_nobody_holds_are_closed_by_number_and_by_age(tmp_path, monkeypatch):
    monkeypatch.setattr(store_cache, "MAX_UNUSED", 1)
    stores = [open_store(str(tmp_path / name), create=True) for name in "abcd"]
    with store_cache.keeping_open(), ThreadPoolExecutor() as helpers:
        open_store(stores[0].location)
        helpers.submit(open_store, stores[1].location).result()
        assert still_open(stores) == [True, True, False, True]
        monkeypatch.setattr(store_cache, "UNUSED_S", -1)
        assert still_open(stores) == [True, True, False, False]
    assert still_open(stores) == [False] * 4
    assert open_store(stores[0].location).topics() == []


@pytest.fixture(params=["jjq-artifacts-", ""], ids=["host", "worker"])
def artifacts(request, tmp_path, monkeypatch):
    """The working directory in a session with artifacts."""
    (folder := tmp_path / f"userFiles-{uuid.uuid4()}" / f"{request.param}{uuid.uuid4()}").mkdir(parents=True)
    monkeypatch.chdir(folder)
    return folder


@pytest.mark.parametrize("path", ["data/store", "../store", "../../other"])
def test_no_store_is_created_relative_to_the_temporary_artifacts(artifacts, tmp_path, path):
    with pytest.raises(jjq.InvalidArgument):
        open_store(path, create=True)
    assert not (artifacts / path).exists()
    assert open_store(str(tmp_path / "store"), create=True).topics() == list(artifacts.iterdir()) == []


@pytest.mark.usefixtures("artifacts")
def test_a_catalog_relative_to_the_artifacts_fails_instead_of_seeming_empty(tmp_path):
    store = open_store(str(tmp_path / "store"), create=True)
    store.create_topic("t")
    adapter = Adapter(store)
    for operation in ("load", "drop", "drop_view", "namespaces", "tables"):
        with pytest.raises(jjq.InvalidArgument):
            adapter.ask(operation, name="t", store={"path": "store"})
    assert adapter.table("t")["topic"] == "t"


@pytest.mark.slow
@pytest.mark.core
def test_renewed_tls_files_are_used_as_soon_as_they_work(tmp_path, caplog):
    pem, port = create_certificates(tmp_path / "pem"), free_port()
    create_certificates(tmp_path / "new")
    options = {"tlsCa": str(pem.authority), "tlsCert": str(pem.client), "tlsKey": str(pem.client_key), "retryFor": "0"}
    url = parse_source(options | {"broker": f"jjq+tls://localhost:{port}", "topic": "t"}).path
    tls = {"tls_cert": pem.server, "tls_key": pem.server_key, "tls_client_ca": pem.authority}
    with jjq.open(tmp_path / "store") as store:
        topic, settings = store.create_topic("t"), ServerSettings(store=store.path, flight_port=port, **tls)
        (server := FlightServer(store, settings, Guard(settings))).start()
        try:
            old = open_store(url)
            shutil.copytree(tmp_path / "new", tmp_path / "pem", dirs_exist_ok=True)
            assert (open_store(url).topic("t").id, "TLS files" in caplog.text) == (topic.id, True)
            server.stop(30)
            (server := FlightServer(store, settings, Guard(settings))).start()
            assert open_store(url).topic("t").id == topic.id
            assert open_store(url) is open_store(url) is not old
            assert still_open([old]) == [True]  # another stream may be in a call
        finally:
            close_stores()
            server.stop(30)


@pytest.mark.slow
@pytest.mark.core
def test_task_in_a_new_process_reads_while_the_authority_is_ahead_of_the_broker(tmp_path, monkeypatch):
    first, *renewals = (create_certificates(tmp_path / name) for name in "abc")
    trusted = shutil.copy(first.authority, tmp_path / "trusted.pem")
    port = free_port()
    options = {"broker": f"jjq+tls://localhost:{port}", "tlsCa": str(trusted), "topic": "t"}

    def serve(pem):
        settings = ServerSettings(store=store.path, flight_port=port, tls_cert=pem.server, tls_key=pem.server_key)
        started = FlightServer(store, settings, Guard(settings))
        started.start()
        return started

    with jjq.open(tmp_path / "store") as store:
        topic = store.create_topic("t")
        server = serve(first)
        try:
            source = DefaultSource(options)
            stream = source.streamReader(source.schema())
            sent_once = pickle.dumps(stream)
            start = stream.initialOffset()
            topic.push(b"one")
            for renewed in renewals:
                shutil.copy(renewed.authority, trusted)
                tasks = pickle.dumps(stream.partitions(start, stream.latestOffset(start, ALL)))
                with monkeypatch.context() as new_process:
                    new_process.setattr(store_cache, "_entries", {})
                    new_process.setattr(trust, "_working_authorities", {})
                    assert values(pickle.loads(sent_once), pickle.loads(tasks)) == [b"one"]
                    close_stores()
                in_use = open_store(stream.options.path)
                server.stop(30)
                server = serve(renewed)
                assert in_use.topic("t").id == topic.id
                assert open_store(stream.options.path) is not in_use
            close_stores()
            shutil.copy(first.authority, trusted)
            with pytest.raises(jjq.BrokerUnavailable):  # a new connection of the driver trusts only the file
                DefaultSource(options).schema()
        finally:
            close_stores()
            server.stop(30)


def test_file_with_a_private_key_is_never_sent_to_tasks(monkeypatch):
    monkeypatch.setattr(trust, "_working_authorities", {})
    url = parse_source({"broker": "jjq+tls://localhost:1", "tlsCa": "both.pem", "topic": "t"}).path
    trust.remember(url, "both.pem", b"-----BEGIN CERTIFICATE-----\n-----BEGIN PRIVATE KEY-----")
    assert b"BEGIN" not in pickle.dumps(url)
