"""When processes push to one partition concurrently, the lock holder writes the values of the waiting ones."""

import contextlib
import fcntl
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import jjq
from jjq.directory.log import peer_sync
from jjq.directory.log.partition import PartitionLog
from jjq.system import files, platform
from tests.support.pushers import Pusher, groups, partition_lock_held, values
from tests.support.stores import paths, roll_log

pytestmark = pytest.mark.skipif(not platform.BYTE_LOCKS, reason="the system has no locks of the open file")

KEYS = (None, b"key", b"", b"k" * 40, None)


def test_waiters_share_one_message_and_one_sync(
    path: Path, pushers: Callable[[int], list[Pusher]], monkeypatch: pytest.MonkeyPatch
) -> None:
    several = pushers(5)
    syncs: list[int] = []
    datasync = files.datasync
    with partition_lock_held(path):
        for number, each in enumerate(several):
            each.push(b"value %d" % number, key=KEYS[number])
        monkeypatch.setattr(files, "datasync", lambda fd: syncs.append(fd) or datasync(fd))
    offsets = [each.join() for each in several]
    assert len(syncs) == 1
    assert groups(path)[-1] == 5
    assert sorted(offset for offset in offsets if offset is not None) == list(range(5, 10))
    with jjq.open(path, maintenance=False) as store:
        for number, offset in enumerate(offsets):
            record = store.topic("t").read(start=offset, end=(offset or 0) + 1, metadata=["_key"]).read_all()
            assert record["value"].to_pylist() == [b"value %d" % number]
            assert record["_key"].to_pylist() == [KEYS[number]]
    assert not any(each.asks() for each in several)


def test_process_with_an_outdated_name_does_not_ask_the_lock_holder(
    path: Path, pushers: Callable[[int], list[Pusher]], monkeypatch: pytest.MonkeyPatch
) -> None:
    outdated, current = pushers(2)
    current.topic = current.store.rename_topic("t", "archive")
    current.topic.push(b"first")
    with monkeypatch.context() as patch:
        patch.setattr(files, "try_fair_lock", lambda _: False)  # as if another process always had the lock first
        patch.setattr(outdated.log._peer_sync, "ask", lambda *_: pytest.fail("it asked"))
        for _ in range(2):
            with pytest.raises(jjq.TopicDeleted):
                outdated.topic.push(b"late")
    current.store.rename_topic("archive", "t")
    assert values(path) == [b"first"]


def test_answer_applies_to_one_request(path: Path, pushers: Callable[[int], list[Pusher]]) -> None:
    several, offsets = pushers(3), []
    for turn in range(5):
        with partition_lock_held(path):
            for number, each in enumerate(several):
                each.push(b"%d of %d" % (turn, number))
        offsets += [each.join() for each in several]
    assert sorted(offset for offset in offsets if offset is not None) == list(range(3, 18))
    assert sorted(values(path)) == sorted(b"%d of %d" % (turn, number) for turn in range(5) for number in range(3))


def test_process_that_writes_its_own_value_withdraws_its_request_before_unlocking(
    path: Path, pushers: Callable[[int], list[Pusher]], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = pushers(2)
    set_lock = files.set_lock

    def unlocked(fd: int, how: int) -> None:
        set_lock(fd, how)
        if fd == one.log._lock_fd and how == files.UNLOCK and other.offset is None:
            other.offset = other.topic.push(b"other").offset

    with partition_lock_held(path):
        one.push(b"one")
        monkeypatch.setattr(files, "set_lock", unlocked)
    assert [one.join(), other.offset] == [2, 3]
    assert values(path) == [b"one", b"other"]


def test_consecutive_rounds_use_different_lock_bytes(path: Path, pushers: Callable[[int], list[Pusher]]) -> None:
    one, other = pushers(2)
    rounds = []
    for each in (one, other) * (peer_sync.SLOTS + 1):
        each.topic.push(b"v")
        with paths(path, "waiting")[0].open("rb") as file:
            rounds.append(file.read()[peer_sync.NUMBERS.size])
    assert rounds == [(rounds[0] + i) % peer_sync.SLOTS for i in range(len(rounds))]


def test_the_timestamp_that_a_push_returns_is_that_of_its_record(
    path: Path, pushers: Callable[[int], list[Pusher]]
) -> None:
    one, other = pushers(2)
    got: dict[int, int] = {}

    def push(log: PartitionLog, value: bytes) -> None:
        offset, ts = log.append_value(1, value)
        got[offset] = ts

    threads = [threading.Thread(target=push, args=(each.log, b"x")) for each in (one, other)]
    with partition_lock_held(path):
        for each in threads:
            each.start()
        while not (one.asks() and other.asks()):
            os.sched_yield()
    for each in threads:
        each.join()
    with jjq.open(path, maintenance=False) as store:
        rows = store.topic("t").read(metadata=["_offset", "_timestamp"]).read_all()
    there = dict(zip(rows["_offset"].to_pylist(), rows["_timestamp"].cast("int64").to_pylist(), strict=True))
    assert {offset: there[offset] for offset in got} == got
    assert len(got) == 2


def test_request_with_a_stale_partition_count_is_not_served(path: Path, pushers: Callable[[int], list[Pusher]]) -> None:
    one, other = pushers(2)
    waits = other.log._peer_sync
    assert waits is not None
    assert waits.ask(b"among fewer", 1)
    with jjq.open(path, maintenance=False) as store:
        store.alter_topic("t", partitions=2)
    one.topic.push(b"one", partition=0)
    assert waits.answer() is None
    waits.leave()


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("change", [{"sync": "none"}, {"sync": "interval"}])
def test_unsynced_topic_serves_no_requests(
    path: Path, pushers: Callable[[int], list[Pusher]], change: dict[str, Any]
) -> None:
    one, other = pushers(2)
    with partition_lock_held(path):
        other.push(b"other")
    other.join()
    with jjq.open(path, maintenance=False) as store:
        store.alter_topic("t", **change)
    assert other.log._peer_sync is not None
    assert other.log._peer_sync.ask(b"asked", 0)
    one.topic.push(b"one")
    assert other.log._peer_sync.answer() is None
    other.log._peer_sync.leave()
    assert values(path) == [b"other", b"one"]


def test_a_push_that_finds_its_topic_altered_is_synced_within_the_interval(
    path: Path, pushers: Callable[[int], list[Pusher]], monkeypatch: pytest.MonkeyPatch
) -> None:
    [one] = pushers(1)
    with jjq.open(path, maintenance=False) as store:
        store.alter_topic("t", sync="interval", sync_interval_ms=250)
    told: list[float] = []
    monkeypatch.setattr(one.log, "_request_sync", lambda log, seconds: told.append(seconds))
    one.topic.push(b"one")
    assert told == [0.25]


@pytest.mark.parametrize(
    ("act", "added"),
    [
        (lambda topic: topic.push(b"k", key="k"), 1),
        (lambda topic: topic.push(b"h", headers={"h": b"1"}), 1),
        (lambda topic: topic.push_many([b"a", b"b", b"c"]), 3),
        (lambda topic: topic.push(b"x" * peer_sync.MAX_REQUEST_BYTES), 1),
        (lambda topic: topic.push(b"x" * (peer_sync.MAX_REQUEST_BYTES + 1)), 1),
        (lambda topic: topic.push(b"x" * peer_sync.MAX_REQUEST_BYTES, key="k"), 1),
    ],
)
def test_any_push_writes_the_waiting_requests(
    path: Path, pushers: Callable[[int], list[Pusher]], act: Callable[[jjq.Topic], object], added: int
) -> None:
    one, other = pushers(2)
    waits = other.log._peer_sync
    assert waits is not None
    assert waits.ask(b"other", 0)
    before = one.topic.offsets()[0].end
    act(one.topic)
    answer = waits.answer()
    assert answer is not None
    assert waits.is_committed(answer)
    assert answer.offset == before + added
    waits.leave()
    assert values(path)[-1] == b"other"


def test_an_answer_whose_file_was_rolled_meanwhile_is_found(path: Path, pushers: Callable[[int], list[Pusher]]) -> None:
    one, other = pushers(2)
    waits = other.log._peer_sync
    assert waits is not None
    assert waits.ask(b"other", 0)
    one.topic.push(b"one")
    assert roll_log(one.log)
    one.topic.push(b"after")
    answer = waits.answer()
    assert answer is not None
    assert other.log._confirmed_answer(waits) == answer  # found in its open file
    other.log.forget_active()
    assert other.log._confirmed_answer(waits) == answer
    assert values(path) == [b"one", b"other", b"after"]
    waits.leave()


def test_process_waits_for_the_lock_when_all_slots_are_taken(
    path: Path, pushers: Callable[[int], list[Pusher]]
) -> None:
    pushers(1)
    taken = files.open_rw(paths(path, "waiting")[0])
    for slot in range(1, peer_sync.SLOTS):
        fcntl.fcntl(taken, platform.LOCK_TRY, platform.byte_lock(slot))
    one, other = pushers(2)
    assert [one.slot, other.slot] == [-1, -1]
    offsets = []
    pushing = [
        threading.Thread(target=lambda each=each: offsets.append(each.topic.push(b"v").offset)) for each in (one, other)
    ]
    with partition_lock_held(path):
        for thread in pushing:
            thread.start()
    for thread in pushing:
        thread.join()
    assert sorted(offsets) == [3, 4]
    files.close(taken)


def test_a_child_does_not_take_its_parents_slot(path: Path, pushers: Callable[[int], list[Pusher]]) -> None:
    one, other = pushers(2)
    slot, child = one.slot, os.fork()
    if not child:
        done = 1
        with contextlib.suppress(BaseException):
            forgotten = one.log._peer_sync is None
            assert forgotten
            for _ in range(5):
                one.topic.push(b"child")
            assert one.log._peer_sync is None or one.slot != slot  # it may have contended with its parent
            done = 0
        os._exit(done)
    for _ in range(5):
        one.topic.push(b"parent")
    assert os.waitpid(child, 0)[1] == 0
    other.topic.push(b"other")
    assert sorted(values(path)) == [b"child"] * 5 + [b"other"] + [b"parent"] * 5
