"""A release's bitmap snapshots serve reads and lookups, until later writes replace them."""

import pyarrow as pa
import pytest

import jjq
from tests.compat.bitmap_fixture import KEYS, VALUES, has_bitmaps
from tests.compat.cases import releases_since
from tests.compat.harness import V0_18
from tests.support.cold import maintain
from tests.support.stores import assert_intact


def assert_values(topic, values):
    assert sorted((row["id"], row["n"]) for row in topic.table().to_pylist()) == sorted(values.items())
    assert {row["id"]: row["n"] for row in topic.get_many(list(range(KEYS))).to_pylist()} == values


@pytest.mark.parametrize("release", releases_since(V0_18))
@pytest.mark.parametrize("name", [pytest.param("latest", marks=pytest.mark.slow), "sequenced"])
def test_bitmap_gives_the_current_rows_and_is_replaced_by_maintenance(release, name, tmp_path, caplog):
    with jjq.open(release.unpack("bitmap_store", tmp_path) / "store", maintenance=False) as store:
        topic = store.topic(name)
        released_snapshots = topic.table_snapshots()
        assert has_bitmaps(topic)
        assert_values(topic, VALUES)

        topic.push({"id": 1, "n": 4})  # In `sequenced`, it loses to the delete.
        values = VALUES if name == "sequenced" else VALUES | {1: 4}
        maintain(store)
        assert_values(topic, values)
        assert topic.table_snapshots() == released_snapshots
        assert caplog.records == []  # A reader warns if it falls back to the log.

        topic.push_table(pa.table({"id": [3] * 5000, "n": [9] * 5000}))
        assert maintain(store).snapshots == 1
        assert_values(topic, values | {3: 9})
        assert assert_intact(store).unknown == []
