"""A release's backdated rows stay in their range of time."""

import pytest

import jjq
from tests.compat.cases import releases_since
from tests.compat.harness import V0_13
from tests.support.dated_rows import dated, day
from tests.support.stores import assert_intact


def numbers_by_day(topic):
    return [topic.read(day(number), day(number + 1)).read_all()["n"].to_pylist() for number in range(1, 6)]


@pytest.mark.parametrize("release", releases_since(V0_13))
@pytest.mark.parametrize("store_kind", ["directory", pytest.param("shared", marks=pytest.mark.slow)])
def test_each_day_has_its_rows_before_and_after_another_overwrite(request, release, store_kind, tmp_path):
    if store_kind == "shared":
        servers = map(request.getfixturevalue, ("database", "bucket"))
        location = release.restore("backdated_shared_store", tmp_path, *servers)
    else:
        location = release.unpack("backdated_store", tmp_path) / "store"

    with jjq.open(location, maintenance=False) as store:
        store.create_topic("unused")  # the first write to a restored database starts new lineages
        assert numbers_by_day(store.topic("t")) == [[10], [21, 22], [30, 31], [40], [50]]
        topic = store.overwrite_topic("t", dated({11: 1}), "n = 11")
        assert numbers_by_day(topic) == [[10, 11], [21, 22], [30, 31], [40], [50]]
    assert_intact(location)
