"""A clone with the original's identity, as a disk snapshot has, never deletes the original's objects."""

import contextlib

import pytest

import jjq
from jjq.postgres import ownership
from tests.support import services
from tests.support.proxy import proxy
from tests.support.service_fixtures import required
from tests.support.shared import LARGE, Shared, values

pytestmark = pytest.mark.slow


class Snapshot(services.Postgres):
    """A base backup that starts as a primary, with the system identifier and timeline of its source."""

    def prepare(self):
        super().prepare()
        (self.directory / "data" / "standby.signal").unlink()


@pytest.fixture(scope="module")
def server():
    with required(services.Postgres) as running:
        yield running


def removed(store):
    """Gives up one object, and returns the number of objects that maintenance then deletes."""
    store.create_topic("scrap").push(LARGE)
    store.delete_topic("scrap")
    report = store.maintain(grace_us=0)
    assert ["jjq cold adopt" in error for error in report.errors] == ([] if report.removed else [True])
    return report.removed


@pytest.fixture(scope="module")
def cloned(server, minio):
    """One store for each test, and a clone of their database. Each store was created through `address`."""
    with proxy(server.port) as address, contextlib.ExitStack() as stack:
        database, stores = server.new_database().through(address.port), {}
        for name in ("elsewhere", "same_address", "released"):
            stores[name] = stack.enter_context(Shared(database, minio.new_bucket()))
            with jjq.open(stores[name].url, maintenance=False) as store:
                store.create_topic("t").push(LARGE)
                if name == "released":  # as version 0.2.0 leaves it
                    stores[name].sql("DELETE FROM meta WHERE key = 'ownership'")
                    stores[name].bucket.delete(f"{store.id}/{ownership.NONCE}")
        with Snapshot(standby_of=server.port) as clone:
            yield stores, address, clone


def test_a_clone_at_another_address_deletes_nothing_until_it_adopts(cloned):
    stores, _, server = cloned
    shared = stores["elsewhere"]
    original, clone = shared.open(), shared.open(server.port)
    assert original.context.storage.driver.server_identity() == clone.context.storage.driver.server_identity()
    clone.delete_topic("t")
    assert removed(clone) == 0
    assert f":{server.port}/" in clone.stats()["cold"]["warning"]
    assert (values(original.topic("t")), removed(original), original.verify().notes) == ([LARGE], 1, [])
    clone.set_cold_store(shared.bucket.url, adopt=True)
    assert (removed(original), removed(clone)) == (0, 3)


@pytest.mark.exhaustive
def test_two_copies_at_one_address_notice_each_other(cloned, server):
    stores, address, copy = cloned
    shared = stores["same_address"]

    @contextlib.contextmanager
    def opened(port):
        address.target = port
        with jjq.open(shared.url, maintenance=False) as store:
            yield store
        address.target = server.port

    for port in (copy.port, server.port):
        with opened(port) as store:
            store.maintain()
    with opened(copy.port) as clone:
        clone.delete_topic("t")
        assert [removed(clone), removed(clone)] == [0, 0]
    with opened(server.port) as original:
        assert (values(original.topic("t")), removed(original)) == ([LARGE], 0)
        original.set_cold_store(shared.bucket.url, adopt=True)
    with opened(copy.port) as clone:
        assert removed(clone) == 0
    with opened(server.port) as original:
        assert (removed(original), original.verify().notes) == (2, [])


def test_maintenance_protects_a_store_of_an_earlier_release(cloned):
    stores, _, server = cloned
    original, clone = stores["released"].open(), stores["released"].open(server.port)
    assert removed(original) == 1
    clone.delete_topic("t")
    assert (removed(clone), values(original.topic("t"))) == (0, [LARGE])


def test_restarts_and_further_addresses_need_no_adoption(server, bucket):
    with Shared(server.new_database(), bucket) as shared, proxy(server.port) as second, proxy(server.port) as third:
        assert removed(shared.open(second.port)) == 1
        server.restart()
        assert removed(shared.open(third.port)) == 0
        assert removed(shared.open(second.port)) == 2
        assert removed(shared.open(third.port)) == 1


def test_a_server_that_withholds_its_start_time_is_known_by_its_address(database, bucket, database_proxy):
    database.sql("REVOKE EXECUTE ON FUNCTION pg_postmaster_start_time() FROM PUBLIC")
    with Shared(database, bucket) as shared:
        assert [removed(shared.open(port)) for port in (database_proxy.port, None)] == [0, 2]


def test_the_nonce_is_renewed_only_when_due_or_damaged(shared, monkeypatch):
    store = shared.open()
    key, seen = f"{store.id}/{ownership.NONCE}", set()
    for _ in range(3):
        store.maintain()
        seen.add(shared.bucket.get(key))
    assert len(seen) == 1
    shared.bucket.put(key, b"")
    assert removed(store) == 1
    seen.add(shared.bucket.get(key))
    monkeypatch.setattr(ownership, "RENEW_US", 0)
    store.maintain()
    assert len(seen | {b"", shared.bucket.get(key)}) == 4
