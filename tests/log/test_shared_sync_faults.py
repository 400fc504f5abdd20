"""Nothing is lost or duplicated when one of several concurrent writer processes fails, dies, gives up or reads garbage."""

import contextlib
import errno
import fcntl
import os
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

import jjq
from jjq.directory.log import peer_sync
from jjq.format.codec import ENTRY_SIZE
from jjq.system import files, platform
from tests.support.disk_faults import Disk, Failing, Operation
from tests.support.pushers import Pusher, partition_lock_held, values
from tests.support.stores import flip, paths

pytestmark = pytest.mark.skipif(not platform.BYTE_LOCKS, reason="the system has no locks of the open file")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["write", "sync", "answer", "entry", "half an entry"])
def test_each_process_writes_its_own_value_if_the_leader_fails(
    path: Path, pushers: Callable[[int], list[Pusher]], kind: str
) -> None:
    """Fails each step of the leader's write. No value is lost or duplicated."""
    several = pushers(3)
    with failing(kind) as disk:
        with partition_lock_held(path):
            for number, each in enumerate(several):
                each.push(b"value %d" % number)
        offsets = [each.join() for each in several]
    assert disk.failed
    refused = [each for each in several if each.error is not None]
    assert [type(each.error) for each in refused] == [jjq.StoreError]  # the leader
    left = [b"value %d" % number for number, each in enumerate(several) if each.error is None]
    assert sorted(values(path)) == left
    with jjq.open(path, maintenance=False) as store:
        for number, offset in enumerate(offsets):
            if offset is not None:
                found = store.topic("t").read(start=offset, end=offset + 1).read_all()["value"].to_pylist()
                assert found == [b"value %d" % number]


def test_sequenced_value_with_an_index_entry_counts_even_if_the_others_have_none(
    path: Path, pushers: Callable[[int], list[Pusher]]
) -> None:
    one, other = pushers(2)
    assert other.log._peer_sync is not None
    assert other.log._peer_sync.ask(b"other", 0)
    with FailsOnce("write", ".index", least=2 * ENTRY_SIZE, part=ENTRY_SIZE + 40) as disk:
        offset, _ = one.log.append_value(1, b"one", push_id=(b"p", 1))
    assert disk.failed
    answer = other.log._peer_sync.answer()
    assert answer is not None
    assert not other.log._peer_sync.is_committed(answer)
    other.log._peer_sync.leave()
    assert offset == 2
    assert values(path) == [b"one"]


class FailsOnce(Disk):
    """Fails the first operation of a given kind and minimum size on a file with a given suffix."""

    def __init__(self, kind: str, ending: str, least: int = 0, part: int = 0) -> None:
        super().__init__()
        self.kind, self.ending, self.least, self.part = kind, ending, least, part
        self.failed = False
        self._mutex = threading.Lock()

    def _due(self, operation: Operation) -> bool:
        with self._mutex:
            due = (
                not self.failed
                and operation.kind == self.kind
                and operation.path.name.endswith(self.ending)
                and len(operation.data) >= self.least
            )
            self.failed = self.failed or due
            return due

    def step(self, operation: Operation) -> None:
        if not self.part and self._due(operation):
            raise self.failure(operation)

    def bytes_allowed(self, operation: Operation) -> int:
        return self.part if self.part and self._due(operation) else len(operation.data)

    def failure(self, operation: Operation) -> OSError:
        return OSError(errno.EIO, os.strerror(errno.EIO), str(operation.path))


def failing(kind: str) -> FailsOnce:
    return {
        "write": FailsOnce("write", ".arrows"),
        "sync": FailsOnce("sync", ".arrows"),
        "answer": FailsOnce("write", "waiting", peer_sync.ANSWER.size),
        "entry": FailsOnce("write", ".index"),
        "half an entry": FailsOnce("write", ".index", part=40),
    }[kind]


def test_request_of_a_dead_process_is_not_written(path: Path, pushers: Callable[[int], list[Pusher]]) -> None:
    one, other = pushers(2)
    assert other.log._peer_sync is not None
    assert other.log._peer_sync.ask(b"of the dead", 0)
    other.dies()
    one.topic.push(b"one")
    assert values(path) == [b"one"]


def test_reused_slot_does_not_inherit_the_request_of_a_dead_process(
    path: Path, pushers: Callable[[int], list[Pusher]]
) -> None:
    [one], [dead] = pushers(1), pushers(1)
    slot = dead.slot
    assert dead.log._peer_sync is not None
    assert dead.log._peer_sync.ask(b"of the dead", 0)
    dead.dies()
    [heir] = pushers(1)
    assert heir.slot == slot
    one.topic.push(b"one")
    assert values(path) == [b"one"]


@pytest.mark.parametrize("error", [KeyboardInterrupt(), OSError(errno.ENOSPC, "full")])
def test_failure_to_take_a_slot_does_not_revive_the_request_of_a_dead_process(
    path: Path, pushers: Callable[..., list[Pusher]], monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    [one], [dead] = pushers(1), pushers(1)
    assert dead.log._peer_sync is not None
    assert dead.log._peer_sync.ask(b"of the dead", 0)
    dead.dies()
    [heir] = pushers(1, meet=False)
    heir.topic.push(b"met")

    def fails(*_: object) -> None:
        raise error

    with heir.log.exclusive_lock():
        heir.log._open_peer_sync()
        assert heir.log._peer_sync is not None
        monkeypatch.setattr(heir.log._peer_sync, "_set_request_number", fails)
        with contextlib.suppress(KeyboardInterrupt):
            heir.log._peer_sync.claim_slot_locked()
    assert heir.slot == -1
    one.topic.push(b"one")
    assert values(path) == [b"one"]


def test_a_slot_that_is_free_again_is_taken(path: Path, pushers: Callable[[int], list[Pusher]]) -> None:
    pushers(1)
    taken = files.open_rw(paths(path, "waiting")[0])
    for slot in range(1, peer_sync.SLOTS):
        fcntl.fcntl(taken, platform.LOCK_TRY, platform.byte_lock(slot))
    [one] = pushers(1)
    assert one.slot == -1
    files.close(taken)
    one.join_shared_sync()
    assert one.slot == 1


def test_request_interrupted_by_an_os_error_is_not_written_twice(
    path: Path, pushers: Callable[[int], list[Pusher]], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = pushers(2)
    assert one.log._peer_sync is not None
    say, somebody = one.log._peer_sync._set_request_number, files.open_rw(paths(path, "lock")[0])
    assert files.lock(somebody, wait=False)

    def timed_out(slot: int, number: int) -> None:
        say(slot, number)
        if number:
            files.close(somebody)
            other.topic.push(b"other")
            raise TimeoutError

    monkeypatch.setattr(one.log._peer_sync, "_set_request_number", timed_out)
    assert one.topic.push(b"one").offset == 3
    assert values(path) == [b"other", b"one"]


def test_process_that_cannot_withdraw_its_request_loses_its_slot(
    path: Path, pushers: Callable[[int], list[Pusher]], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = pushers(2)
    assert one.log._peer_sync is not None
    say = one.log._peer_sync._set_request_number

    def full(slot: int, number: int) -> None:
        if not number:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        say(slot, number)

    def interrupted() -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(one.log._peer_sync, "_set_request_number", full)
    monkeypatch.setattr(one.log._peer_sync, "await_round", interrupted)
    with partition_lock_held(path), pytest.raises(KeyboardInterrupt):
        one.topic.push(b"given up")
    assert one.slot == -1
    other.topic.push(b"other")
    assert values(path) == [b"other"]


def test_process_that_gives_up_withdraws_its_value(
    path: Path, pushers: Callable[[int], list[Pusher]], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = pushers(2)

    def interrupted(_: object) -> None:
        assert one.asks()
        raise KeyboardInterrupt

    monkeypatch.setattr(peer_sync.PeerSync, "await_round", interrupted)
    with partition_lock_held(path), pytest.raises(KeyboardInterrupt):
        one.topic.push(b"given up")
    monkeypatch.undo()
    assert not one.asks()
    other.topic.push(b"other")
    assert values(path) == [b"other"]


@pytest.mark.parametrize("code", [errno.ENOENT, errno.EMFILE])
def test_unreadable_index_reports_an_unknown_outcome(
    path: Path, pushers: Callable[[int], list[Pusher]], monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    one, other = pushers(2)
    waits = one.log._peer_sync
    assert waits is not None
    monkeypatch.setattr(waits, "answer", lambda: peer_sync.PeerAnswer(1, bytes(16), 0, 0, 0, bytes(ENTRY_SIZE)))

    def fails(_: object) -> int:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(files, "open_ro", fails)
    with pytest.raises(jjq.StoreError, match=os.strerror(code)) as raised:
        one.log._confirmed_answer(waits)
    monkeypatch.undo()
    assert not raised.value.retryable
    other.topic.push(b"goes on")


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("shape", ["garbage", "ones", "short", "empty", "gone", "directory"])
def test_corrupt_waiting_file_harms_no_push(path: Path, pushers: Callable[[int], list[Pusher]], shape: str) -> None:
    one, other = pushers(2)
    file = paths(path, "waiting")[0]
    data = {"garbage": os.urandom(20_000), "ones": b"\xff" * 300_000, "short": b"\x01" * 100}
    if shape in {"gone", "directory"}:
        file.unlink()
        if shape == "directory":
            file.mkdir()
    else:
        file.write_bytes(data.get(shape, b""))
    with partition_lock_held(path):
        started = [threading.Thread(target=each.topic.push, args=(b"v",)) for each in (one, other)]
        for thread in started:
            thread.start()
    for thread in started:
        thread.join(30)
        assert not thread.is_alive()
    [third] = [jjq.open(path, maintenance=False)]
    third.topic("t").push(b"v")
    third.close()
    assert values(path) == [b"v"] * 3
    if shape == "directory":
        file.rmdir()


def test_rounds_continue_while_the_next_lock_byte_is_still_held(
    path: Path, pushers: Callable[[int], list[Pusher]]
) -> None:
    """The holder was stopped after it woke up and before it released the byte."""
    one, _ = pushers(2)
    stopped = files.open_rw(paths(path, "waiting")[0])
    for lock in peer_sync._AWAIT:
        fcntl.fcntl(stopped, platform.LOCK_TRY, lock)
    assert one.topic.push(b"on").offset == 2
    files.close(stopped)


@pytest.mark.parametrize("at", [peer_sync.REQUEST_AT + at for at in (0, 8, 12, 16, 20, peer_sync.REQUEST.size + 1)])
@pytest.mark.parametrize("key", [None, b"", b"key"])
def test_incomplete_request_is_not_written(
    path: Path, pushers: Callable[[int], list[Pusher]], at: int, key: bytes | None
) -> None:
    one, other = pushers(2)
    assert other.log._peer_sync is not None
    assert other.log._peer_sync.ask(b"asked", 0, key)
    flip(paths(path, "waiting")[0], (1 + other.slot) * peer_sync.SLOT_BYTES + at)
    one.topic.push(b"one")
    other.log._peer_sync.leave()
    assert values(path) == [b"one"]


@pytest.mark.parametrize("at", range(0, peer_sync.ANSWER.size + 4, 12))
@pytest.mark.slow
def test_incomplete_answer_is_ignored(path: Path, pushers: Callable[[int], list[Pusher]], at: int) -> None:
    one, other = pushers(2)
    waits = other.log._peer_sync
    assert waits is not None
    assert waits.ask(b"asked", 0)
    one.topic.push(b"one")
    assert waits.answer() is not None
    flip(paths(path, "waiting")[0], (1 + other.slot) * peer_sync.SLOT_BYTES + at)
    assert waits.answer() is None
    waits.leave()


def test_request_left_by_two_interrupts_is_withdrawn_before_the_next_push(
    path: Path, pushers: Callable[[int], list[Pusher]]
) -> None:
    one, other = pushers(2)
    assert other.log._peer_sync is not None
    assert other.log._peer_sync.ask(b"raised", 0)
    with other.log.exclusive_lock():
        pass
    one.topic.push(b"one")
    assert values(path) == [b"one"]


def test_leader_continues_if_it_cannot_read_the_requests(path: Path, pushers: Callable[[int], list[Pusher]]) -> None:
    one, other = pushers(2)
    waits = one.log._peer_sync
    assert waits is not None
    assert other.log._peer_sync is not None
    assert other.log._peer_sync.ask(b"asked", 0)
    for number in range(1, 4):
        with Failing(number, ["read"], for_good=True):
            waits.begin_round_locked()
            assert waits.requests_locked() == []
        fcntl.fcntl(waits.fd, platform.LOCK_TRY, peer_sync.END_ROUND)
    assert [each.value for each in waits.requests_locked()] == [b"asked"]
    other.log._peer_sync.leave()


def test_pushes_continue_if_the_waiting_file_is_replaced_by_something_else(tmp_path: Path, path: Path) -> None:
    os.mkfifo(path / "topics" / next(iter(os.listdir(path / "topics"))) / "0" / "waiting")
    with jjq.open(path, maintenance=False) as one, jjq.open(path, maintenance=False) as other:
        topics = [one.topic("t"), other.topic("t")]
        for topic in topics:
            topic.push(b"opened")
        for _ in range(3):
            pushing = [threading.Thread(target=topic.push, args=(b"v",)) for topic in topics]
            with partition_lock_held(path):
                for each in pushing:
                    each.start()
            for each in pushing:
                each.join()
        assert topics[0].offsets()[0].end == 8


def test_process_stopped_while_waking_does_not_break_later_rounds(
    path: Path, pushers: Callable[[int], list[Pusher]]
) -> None:
    one, _ = pushers(2)
    waits = one.log._peer_sync
    assert waits is not None
    waits.begin_round_locked()
    last = waits._last_round()
    fcntl.fcntl(waits.fd, platform.LOCK_TRY, peer_sync.END_ROUND)
    stopped = files.open_rw(paths(path, "waiting")[0])
    fcntl.fcntl(stopped, platform.LOCK_TRY, peer_sync._AWAIT[(last + 1) % peer_sync.SLOTS])
    for _ in range(2 * peer_sync.SLOTS):
        waits.begin_round_locked()
        assert waits._last_round() not in {last, (stopped, last + 1)}
        assert platform.byte_is_locked(stopped, peer_sync.SLOTS + waits._last_round())
        last = waits._last_round()
        fcntl.fcntl(waits.fd, platform.LOCK_TRY, peer_sync.END_ROUND)
    files.close(stopped)


def test_recreated_waiting_file_revives_no_request(path: Path, pushers: Callable[[int], list[Pusher]]) -> None:
    """Locks belong to the file, so a slot in the removed file is not a slot in the new one."""
    [old] = pushers(1)
    paths(path, "waiting")[0].unlink()
    one, dead = pushers(2)
    assert dead.log._peer_sync is not None
    assert dead.log._peer_sync.ask(b"of the dead", 0)
    dead.dies()
    assert old.slot == 0
    one.topic.push(b"one")
    assert values(path) == [b"one"]


def test_waiter_queues_for_the_lock_after_rounds_that_served_no_request(
    path: Path, pushers: Callable[[int], list[Pusher]], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = pushers(2)
    waits, real, rounds = one.log._peer_sync, files.try_fair_lock, 0
    assert waits is not None
    await_round = peer_sync.PeerSync.await_round

    def one_more(self: peer_sync.PeerSync) -> int:
        nonlocal rounds
        rounds += 1
        waits.begin_round_locked()
        fcntl.fcntl(waits.fd, platform.LOCK_TRY, peer_sync.END_ROUND)
        return await_round(self)

    monkeypatch.setattr(peer_sync.PeerSync, "await_round", one_more)
    monkeypatch.setattr(files, "try_fair_lock", lambda fd: fd != other.log._lock_fd and real(fd))
    assert other.topic.push(b"waits").offset == 2
    assert rounds == 4
