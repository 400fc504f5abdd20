"""Readers report an index that has lost the entries of acknowledged records."""

import os

import pytest

import jjq
from jjq.format.codec import ENTRY_SIZE
from jjq.recovery import repair


def write(path, **settings):
    """Pushes ten records, and returns the largest index."""
    with jjq.open(path, maintenance=False) as store:
        topic = store.create_topic("events", **settings)
        for number in range(10):
            topic.push(b"%d" % number)
        return max(topic.directory(0).glob("*.index"), key=os.path.getsize)


@pytest.mark.parametrize("settings", [{"sync": "always"}, {"sync": "none"}, {"segment_rows": 9}])
@pytest.mark.parametrize("has_read", [False, True])
def test_read_fails_until_repair_restores_all_records(tmp_path, settings, has_read):
    index = write(tmp_path, **settings)
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.topic("events")
        if has_read:
            assert topic.offsets()[0].end == 10
        os.truncate(index, 5 * ENTRY_SIZE)
        with pytest.raises(jjq.DamagedSegment):
            topic.read().read_all()
    repair(tmp_path)
    with jjq.open(tmp_path, maintenance=False) as store:
        assert len(store.topic("events").read().read_all()) == 10
