"""Concurrent access to objects, and the connections that clients keep open."""

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import jjq
from jjq.storage.bucket import request_pool
from jjq.storage.bucket.object_store import MAX_CLIENTS, OWNER, ObjectStore
from jjq.system import files


@pytest.mark.parametrize("key", [OWNER, "data/segment"])
def test_an_object_written_just_after_a_failed_open_is_read(tmp_path, monkeypatch, key):
    objects, size = ObjectStore(tmp_path.as_uri()), ObjectStore.size

    def write_first(self, key):
        self.put(key, b"written meanwhile")
        return size(self, key)

    monkeypatch.setattr(ObjectStore, "size", write_first)
    assert objects.get(key) == b"written meanwhile"


def test_overlapping_writes_of_the_owner_both_succeed(tmp_path, monkeypatch):
    objects, both_written, replace = ObjectStore(tmp_path.as_uri()), threading.Barrier(2, timeout=60), files.replace

    def replace_together(source, target):
        both_written.wait()
        replace(source, target)

    monkeypatch.setattr(files, "replace", replace_together)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(objects.put, [OWNER] * 2, [b"home"] * 2))
    assert objects.get(OWNER) == b"home"
    assert objects.list() == {OWNER: 4}


@pytest.mark.slow
def test_descriptors_do_not_grow_with_the_number_of_stores(minio):
    def descriptors_after(count):
        for _ in range(count):
            ObjectStore(minio.new_bucket().url).put(OWNER, b"")
        return len(os.listdir("/proc/self/fd"))

    first = ObjectStore(minio.new_bucket().url)
    first.put(OWNER, b"home")
    opened = first.open(OWNER)
    before = descriptors_after(MAX_CLIENTS)
    assert descriptors_after(100) < before + 50
    assert opened.read(0, 4).to_pybytes() == first.get(OWNER) == b"home"


def test_operations_on_many_objects(tmp_path):
    objects, file = ObjectStore((tmp_path / "bucket").as_uri()), tmp_path / "file"
    file.write_bytes(b"from a file")
    contents = {f"data/{number}": b"x" * number for number in range(70)}
    with pytest.raises(jjq.ObjectStoreUnavailable):
        objects.put_many(contents)
    objects.put(OWNER, b"")
    objects.put_many({"file": file, **contents})
    assert objects.get_many([*contents, "file", "none"]) == {**contents, "file": b"from a file", "none": None}
    objects.delete_many([*list(contents)[2:], "none"])
    assert objects.sizes(["data/0", "data/1", "data/2"]) == {"data/0": 0, "data/1": 1, "data/2": None}
    objects.delete(OWNER)
    with pytest.raises(jjq.ObjectStoreUnavailable):
        objects.get_many(["data/1", "data/2"])


@pytest.mark.parametrize(("size", "width"), [(0, request_pool.WIDTH), (1 << 30, 4)])
def test_map_keeps_order_and_overlaps_a_bounded_number_of_calls(size, width):
    together, running, counts = threading.Barrier(width, timeout=60), set(), []

    def call(number):
        running.add(number)
        together.wait()
        counts.append(len(running))
        running.remove(number)
        return -number

    assert list(ObjectStore.map(call, range(3 * width), lambda _: size)) == [-each for each in range(3 * width)]
    assert max(counts) == width


def test_map_raises_the_first_failure_after_the_other_calls_have_ended():
    started, ended = [], []

    def call(number):
        started.append(number)
        time.sleep(0.02 * (number != 3))
        ended.append(number)
        if number in (3, 5):
            raise KeyError(number)

    with pytest.raises(KeyError, match="3"):
        list(ObjectStore.map(call, range(1000)))
    assert sorted(ended) == sorted(started)
    assert len(started) <= 3 + request_pool.WIDTH


@pytest.mark.slow
def test_nested_maps_finish_although_they_exhaust_the_pool():
    def slowly(number):
        time.sleep(0.05)
        return number

    sums = ObjectStore.map(lambda number: sum(ObjectStore.map(slowly, [number] * 4)), range(40))
    assert list(sums) == [4 * number for number in range(40)]


@pytest.mark.slow
def test_full_pool_blocks_neither_another_caller_nor_a_forked_child():
    arrived, release = threading.Barrier(request_pool.SLOTS + 1, timeout=60), threading.Event()

    def occupy():
        list(ObjectStore.map(lambda _: (arrived.wait(), release.wait(60)), range(request_pool.WIDTH)))

    def overlaps():
        return threading.get_ident() not in ObjectStore.map(lambda _: threading.get_ident(), range(3))

    with ThreadPoolExecutor() as pool:
        for _ in range(request_pool.SLOTS // request_pool.WIDTH):
            pool.submit(occupy)
        try:
            arrived.wait()
            assert not overlaps()
            if (child := os.fork()) == 0:
                os._exit(0 if overlaps() else 1)
            assert os.waitpid(child, 0)[1] == 0
        finally:
            release.set()
    assert overlaps()
