"""The stored period for which obsolete objects stay in the bucket."""

import functools

import pytest

import jjq
from jjq.config import DAY_US
from jjq.engine.maintenance.run import Maintenance
from jjq.errors import InvalidArgument, StoreReadOnly
from jjq.recovery import repair, restore
from tests.crash.losing import lose_catalog
from tests.support.cold import history, maintain
from tests.support.shared import local_shared


@pytest.fixture
def url(tmp_path):
    return (tmp_path / "bucket").as_uri()


@pytest.fixture(params=["cold", pytest.param("shared", marks=pytest.mark.slow)])
def open_store(request, tmp_path):
    if request.param == "shared":
        with local_shared(request.getfixturevalue("shared_database"), tmp_path / "bucket") as shared:
            yield shared.open
    else:
        yield functools.partial(jjq.open, request.getfixturevalue("store").path, maintenance=False)


def test_every_handle_keeps_obsolete_objects_for_the_stored_period(open_store, tmp_path):
    with open_store() as store, open_store() as other:
        history(store, segments=1)
        maintain(store)
        store.delete_topic("t")
        assert store.cold_status()["grace_us"] == DAY_US
        other.set_cold_grace("8 days")
        for days, objects in ((2, 1), (7, 1), (9, 0)):
            with Maintenance(store.context, now=store.context.now_us() + days * DAY_US) as work:
                work.run()
            assert (work.report.errors, len(list((tmp_path / "bucket").rglob("*.arrow")))) == ([], objects)


@pytest.mark.slow
def test_period_survives_a_lost_catalog_and_a_lost_disk(store, url, tmp_path):
    history(store, segments=1)
    maintain(store)
    store.set_cold_grace("8 days")
    maintain(store)
    store.close()
    lose_catalog(store.path)
    repair(store.path)
    restore(url, tmp_path / "restored")
    for path in (store.path, tmp_path / "restored"):
        with jjq.open(path, read_only=True) as copy:
            assert copy.cold_status()["grace_us"] == 8 * DAY_US
            with pytest.raises(StoreReadOnly):
                copy.set_cold_grace("1 day")


def test_invalid_period_changes_nothing(tmp_path, url):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        with pytest.raises(InvalidArgument):
            store.set_cold_grace("8 days")
        store.set_cold_store(url)
        store.set_cold_grace("8 days")
        for period in (8, "8", 0, "-1 day", "soon", True):
            with pytest.raises(InvalidArgument):
                store.set_cold_grace(period)
        assert store.cold_status()["grace_us"] == 8 * DAY_US
