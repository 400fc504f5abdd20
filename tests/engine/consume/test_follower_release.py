"""A directory's followers free their files and watches with their last reader, without a garbage collection."""

import gc
import os
import sys

import pytest

import jjq
from jjq.directory.watch import DirectoryWatch
from jjq.system import notification

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="followers need inotify")


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t", partitions=4, sync="none")
        for partition in range(4):
            topic.push(b"x", partition=partition)
        gc.disable()
        yield store
        gc.enable()


@pytest.fixture
def listener(store):
    topic_id = store.topic("t").id
    return store.context.listen_to(lambda: [(topic_id, partition) for partition in range(4)])


def resources():
    watches = {("watch", number) for number in notification._get_watcher()._listeners.copy()}
    paths = {(fd, os.path.realpath(f"/proc/self/fd/{fd}")) for fd in os.listdir("/proc/self/fd")}
    return watches | {each for each in paths if each[1].endswith(".index")}


def test_the_last_reader_frees_the_files_of_all_partitions(listener):
    before = resources()
    listener.arm()
    assert len(resources() - before) == 12
    listener.close()
    assert resources() - before == set()


@pytest.mark.parametrize("step", ["_refresh_rows", "_read_tail"])
def test_a_reader_that_leaves_during_a_check_leaves_nothing_open(listener, monkeypatch, step):
    original, before = getattr(DirectoryWatch, step), resources()
    monkeypatch.setattr(DirectoryWatch, step, lambda *arguments: listener.close() or original(*arguments))
    listener.arm()
    assert resources() - before == set()


def test_a_late_notification_does_not_keep_an_ended_follower(store, listener):
    listener.arm()
    watch = store.context.tail_caches.watch
    wake = next(iter(watch._partitions.values())).lock.wake
    listener.close()
    wake()
    assert watch.list_unwatched() == []


def test_a_reader_that_adds_a_partition_keeps_following_the_others(store, monkeypatch):
    followers, topic_id = store.context.tail_caches, store.topic("t").id
    keys = [(topic_id, 0)]
    listener = store.context.listen_to(keys.copy)
    listener.arm()
    first, get, counts = followers.get(topic_id, 0), followers.get, []
    monkeypatch.setattr(followers, "get", lambda *key: counts.append(len(first.listeners)) or get(*key))
    keys.append((topic_id, 1))
    listener.arm()
    assert set(counts) == {1}  # at 0, another thread's check would stop watching the partition
    del listener
    followers._drop_collected()
    assert followers.all() == []
