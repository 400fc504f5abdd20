"""A reader that saves its own offsets is refused while the mark that protects them cannot be stored."""

import pytest

import jjq
from tests.support.disk_faults import Filling


def test_mark_fails_on_a_full_disk_and_holds_once_there_is_room(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t", schema={"n": int})
        topic.push_many([{"n": n} for n in range(3)])
    with Filling(1 << 30) as disk, jjq.open(tmp_path, maintenance=False) as store:
        topic = store.topic("t")
        disk.room = 0
        with pytest.raises(jjq.StoreError):
            topic.keep_offsets()
        disk.room = 1 << 30
        topic.keep_offsets()
        store.delete_rows("t", "n = 0")
        assert store.topic("t").offsets()[0].end == 3
