"""Trimming a topic whose history is in a cold store."""

import pytest

import jjq
from jjq import recovery
from tests.support.cold import data_keys, maintain, numbered, values
from tests.support.stores import assert_intact

pytestmark = pytest.mark.slow


def restored(url, path):
    assert recovery.restore(url, path).lost == []
    assert_intact(path)
    with jjq.open(path, maintenance=False) as store:
        return values(store.topic("t"))


def test_trim_reaches_the_bucket_and_a_restore(store, topic, bucket, url, tmp_path):
    before = data_keys(bucket)
    assert topic.trim(13) == {0: 13}
    assert values(topic) == numbered(13, 35)
    maintain(store)
    assert len(set(before) - set(data_keys(bucket))) == 2
    assert restored(url, tmp_path / "restored") == numbered(13, 30)


def test_restore_keeps_a_segment_whose_remainder_was_not_archived(store, topic, url, tmp_path, monkeypatch):
    topic.trim(13)
    monkeypatch.setattr("jjq.directory.archive.policy.select_uploads", lambda *_: [])
    assert len(store.maintain(grace_us=0).errors) == 1  # the obsolete segment remains in the bucket
    assert restored(url, tmp_path / "restored") == numbered(10, 30)


def test_trim_changes_nothing_during_an_outage(store, topic, bucket_proxy):
    with bucket_proxy.outage(), pytest.raises(jjq.ObjectStoreUnavailable):
        topic.trim(13)
    assert values(topic) == numbered(0, 35)
    assert assert_intact(store).unknown == []
