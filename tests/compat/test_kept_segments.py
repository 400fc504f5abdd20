"""Release 0.8.0 copies whole topics, and knows nothing of shared files."""

import pytest

import jjq
from tests.compat.harness import V0_8, broker
from tests.support.kept_segments import contents, load
from tests.support.stores import assert_intact

pytestmark = pytest.mark.slow

USE = """
import sys, jjq
with jjq.open(sys.argv[1], maintenance=False) as store:
    store.erase_replaced("t")
    assert store.maintain(grace_us=0).errors == [] and store.verify().ok
    print(store.topic("t").read().read_all()["day"].unique().to_pylist())
"""


@pytest.mark.parametrize("kind", ["directory", "evicted", "shared"])
@pytest.mark.rotated(V0_8)
def test_the_release_maintains_a_store_with_kept_segments(tmp_path, kind, request):
    location = request.getfixturevalue("shared").url if kind == "shared" else tmp_path
    with jjq.open(location, maintenance=False) as store:
        if kind == "evicted":
            store.set_cold_store(request.getfixturevalue("bucket").url)
        load(store, 3, **{"local_retention_bytes": 0} if kind == "evicted" else {})
        store.delete_rows("t", "day = 1")
    assert V0_8.python("-c", USE, location).strip() == "[0, 2]"
    assert_intact(location)


@pytest.mark.rotated(V0_8)
def test_a_correction_through_a_broker_of_the_release_copies_everything(tmp_path):
    with broker(tmp_path, release=V0_8) as ready, jjq.connect(ready["flight"]) as store:
        load(store, 3)
        store.delete_rows("t", "day = 1")
        assert contents(store)["day"].unique().to_pylist() == [0, 2]
