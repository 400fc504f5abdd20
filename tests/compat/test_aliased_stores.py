"""An object that a release's topics share stays in the bucket until the last of them is gone."""

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from tests.compat.aliased_fixture import IDS, shared_files
from tests.compat.cases import releases_since
from tests.compat.harness import V0_18
from tests.support.bucket_check import assert_collected, object_sizes
from tests.support.cold import maintain
from tests.support.kept_segments import day
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", releases_since(V0_18))


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def store(request, release, tmp_path):
    if request.param == "shared":
        database, bucket = map(request.getfixturevalue, ("database", "bucket"))
        location = release.restore("aliased_shared_store", tmp_path, database, bucket)
        cold_store = bucket.url
    else:
        location = release.unpack("aliased_store", tmp_path) / "store"
        cold_store = tmp_path / "bucket"
    with jjq.open(location, maintenance=False) as store:
        store.set_cold_store(cold_store, adopt=True)
        yield store
        assert assert_intact(store).unknown == []


def assert_rows(store, *days, **options):
    assert store.topic("days").read(**options).read_all().to_pydict() == pa.concat_tables(map(day, days)).to_pydict()
    assert sorted(store.topic("ids").read().read_all()["id"].to_pylist()) == list(IDS)


def test_shared_objects_are_shared_again_and_outlive_the_replaced_topics(store):
    assert len(shared_files(store)) == 7
    assert_rows(store, 0, 2, 3)
    (deleted,) = (version.version for version in store.topic("days").versions() if version.operation == "delete")
    assert_rows(store, 0, 1, 2, 3, version=deleted - 1)

    released_objects = object_sizes(store).keys()
    store.delete_rows("days", "day = 2")
    for name in ("days", "ids"):
        store.erase_replaced(name)
    for _ in range(2):  # The first run retires the files, and the second deletes their objects.
        maintain(store)
    assert_rows(store, 0, 3)
    assert shared_files(store) == []
    assert object_sizes(store).keys() < released_objects
    assert_collected(store)


def test_restore_from_the_bucket_alone_finds_the_shared_objects(release, tmp_path):
    recovery.restore(release.unpack("aliased_store", tmp_path) / "bucket", tmp_path / "restored")
    with jjq.open(tmp_path / "restored", maintenance=False) as store:
        assert_rows(store, 0, 2, 3)
        assert_intact(store)
