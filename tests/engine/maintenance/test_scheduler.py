"""Background maintenance: mutual exclusion, frequency and shutdown."""

import errno
import gc
import threading
import weakref
from collections.abc import Callable
from pathlib import Path

import pytest

import jjq
from jjq.base.clock import now_us
from jjq.engine.maintenance import scheduler
from jjq.engine.maintenance.run import Maintenance
from jjq.format.codec import BATCH, SYNC, unpack_entries
from jjq.system import files


@pytest.fixture
def store_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0.02)
    return tmp_path / "store"


def threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "jjq-maintenance"]


def until(condition: Callable[[], bool]) -> None:
    """Wait for the condition. The test's timeout is the only deadline."""
    pause = threading.Event()
    while not condition():
        pause.wait(0.01)


def test_rolled_files_are_compacted_while_the_store_is_used(store_path: Path) -> None:
    with jjq.open(store_path) as store:
        topic = store.create_topic("t", segment_rows=10)
        for i in range(25):
            topic.push(str(i))
        until(lambda: topic.segments()[0].state == "sealed")
        assert store.verify().ok
        assert topic.read().read_all().column("value").to_pylist() == [str(i).encode() for i in range(25)]
        until(lambda: scheduler.last_run(store.context) is not None)  # recorded at the end of a run
        last = scheduler.last_run(store.context)
        assert last is not None
        assert last["pid"] > 0
    assert threads() == []


def test_background_maintenance_can_be_disabled(store_path: Path) -> None:
    with jjq.open(store_path, maintenance=False):
        assert threads() == []


def test_store_opens_when_no_thread_can_start(store_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python refuses new threads while the interpreter is finalised."""

    def cannot(thread: threading.Thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", cannot)
        with jjq.open(store_path) as store:
            store.create_topic("t").push(b"v")
    with jjq.open(store_path) as store:
        assert store.topic("t").read().read_all().column("value").to_pylist() == [b"v"]


def test_read_only_store_has_no_background_maintenance(store_path: Path) -> None:
    jjq.open(store_path).close()
    with jjq.open(store_path, read_only=True):
        assert threads() == []


def test_run_waits_for_its_interval_regardless_of_which_handle_ran_last(tmp_path: Path) -> None:
    with jjq.open(tmp_path / "store", maintenance=False) as one, jjq.open(one.path, maintenance=False) as two:
        first, second = scheduler.MaintenanceScheduler(one.context), scheduler.MaintenanceScheduler(two.context)
        assert first.run_if_due(one.context)
        assert not second.run_if_due(two.context)
        first.stop()
        second.stop()


def test_a_forgotten_store_is_not_kept_alive(store_path: Path) -> None:
    store = jjq.open(store_path)
    gone = weakref.ref(store)
    (thread,) = threads()
    store.close()
    del store
    gc.collect()
    thread.join(30)
    assert gone() is None


def test_closing_the_store_during_a_run_is_not_an_error(store_path: Path) -> None:
    store = jjq.open(store_path, maintenance=False)
    with Maintenance(store.context) as work:
        store.close()
        with pytest.raises(jjq.StoreClosed):
            work.run()
        assert work.report.errors == []


def test_clock_going_back_does_not_delay_a_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = now_us()
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        maintenance_scheduler = scheduler.MaintenanceScheduler(store.context)
        try:
            monkeypatch.setattr("jjq.directory.storage.now_us", lambda: now + 5 * 3_600_000_000)
            assert maintenance_scheduler.run_if_due(store.context)
            monkeypatch.setattr("jjq.directory.storage.now_us", lambda: now)
            assert maintenance_scheduler.run_if_due(store.context)
            last = scheduler.last_run(store.context)
            assert last is not None
            assert (last["at"], last["thorough_at"]) == (now, now)
            assert not maintenance_scheduler.run_if_due(store.context)
        finally:
            maintenance_scheduler.stop()


def test_a_partition_is_synced_when_its_own_interval_is_over(tmp_path: Path) -> None:
    def last_entry(topic: jjq.Topic) -> int:
        (index,) = topic.directory(0).glob("*.index")
        return unpack_entries(index.read_bytes())[-1].kind

    pause = threading.Event()
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        slow = store.create_topic("slow", sync="interval", sync_interval_ms=3_600_000)
        fast = store.create_topic("fast", sync="interval", sync_interval_ms=1)
        slow.push(b"v")
        fast.push(b"v")
        while last_entry(fast) != SYNC:
            pause.wait(0.01)
        assert last_entry(slow) == BATCH


def test_failed_background_sync_is_logged_and_others_continue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    real, failures = files.datasync, iter([True])

    def failing(fd: int) -> None:
        if threading.current_thread().name == "jjq-sync" and next(failures, False):
            raise OSError(errno.EIO, "Input/output error")
        real(fd)

    pause = threading.Event()
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic = store.create_topic("t", sync="interval", sync_interval_ms=1)
        monkeypatch.setattr(files, "datasync", failing)
        topic.push(b"taken back")
        while not caplog.text:
            pause.wait(0.01)
        assert str(topic.directory(0)) in caplog.text
        assert topic.push(b"v").offset == 0
        assert topic.offsets()[0].lineage == 1
        assert store.verify().ok
