"""A repair that loses consumers does not let retention drop the records that they held."""

import pytest

import jjq
from jjq import recovery
from jjq.directory import layout


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("has_backup", [False, True])
@pytest.mark.parametrize("waits", [True, ["billing"]])
def test_a_rebuilt_catalog_keeps_awaited_records(tmp_path, waits, has_backup):
    root, records = tmp_path / "store", [b"%d" % number for number in range(6)]
    with jjq.open(root, maintenance=False) as store:
        topic = store.create_topic("t", segment_rows=1, retention="1 us", retention_waits=waits)
        store.create_subscriber("t", "billing").close()
        for each in records:
            topic.push(each)
        assert store.maintain().waiting
    for path in root.glob(f"{layout.CATALOG}*"):
        if path.name != layout.BACKUP:
            path.unlink()
    if not has_backup:
        (root / layout.BACKUP).unlink()
    recovery.repair(root)
    with jjq.open(root, maintenance=False) as store:
        assert store.maintain().expired == 0
        (name,) = [each.name for each in store.subscribers()]
        assert (name == "billing") == (has_backup or waits is not True)
        with store.subscriber(name) as subscriber:
            assert [each.value for each in subscriber.poll(10)] == records
            subscriber.commit()
        assert store.maintain().expired > 0
