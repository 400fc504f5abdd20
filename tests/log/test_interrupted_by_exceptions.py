"""Signal handlers that raise an Exception, such as a SIGALRM timeout. A push that returns must have been written."""

import contextlib
import itertools
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import pyarrow as pa
import pytest

import jjq
from jjq.columns import records
from jjq.directory.log import partition
from jjq.storage import group_commit
from jjq.system import files
from tests.support.signals import FILES, Interrupting, TooLong
from tests.support.stores import assert_intact


def wanted(store: jjq.Store) -> list[bytes]:
    """The values in read order: single pushes, a batch and a sealed file."""
    topic = store.create_topic("t", sync="none")
    values = [b"%d" % number for number in range(1200)]
    topic.push_table(pa.table({"value": values[:600]}), writer_id="w", batch_id=1)
    topic.push_many(values[600:1100])
    for value in values[1100:]:
        topic.push(value)
    store.create_subscriber("t", "s")
    return values


@pytest.mark.slow
def test_poll_resumes_after_the_last_completed_poll(tmp_path: Path) -> None:
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        values, met = wanted(store), 0
        for number in itertools.count(1):
            subscriber = store.subscriber("s")
            got = subscriber.poll(70)
            met_here = Interrupting(number).is_met(lambda of=subscriber, to=got: to.extend(of.poll(300)))
            while found := subscriber.poll(400):
                got += found
            assert [each.value for each in got] == values, number
            subscriber.close()
            met += met_here
            if not met_here:
                break
        assert met > 20


@pytest.mark.slow
def test_pop_returns_the_next_record_without_duplicates(tmp_path: Path) -> None:
    """An interrupted pop may lose its record, because delivery is at most once."""
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        values, got, met = wanted(store), [], 0
        subscriber = store.subscriber("s")
        for number in itertools.count():
            popped: list[Any] = []
            if Interrupting(1 + number % 29, FILES if number % 2 else {records.__file__}).is_met(
                lambda to=popped: to.append(subscriber.pop())
            ):
                met += 1
            elif popped[0] is None:
                break
            else:
                got.append(popped[0].value)
        assert met > 200
        assert got == [value for value in values if value in set(got)]
        assert len(got) >= len(values) - met


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("among", [0, 2])
@pytest.mark.parametrize("kind", ["push", "push_many"])
def test_push_interrupted_at_any_call_does_not_block_other_pushes(kind: str, among: int, tmp_path: Path) -> None:
    """Alone, and while two other threads push continuously."""
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic = store.create_topic("t", sync="none")

        def act(value: bytes) -> object:
            return topic.push(value) if kind == "push" else topic.push_many([value])

        topic.push(b"first")
        pushed: list[list[bytes]] = [[] for _ in range(among)]
        over, mine, met = threading.Event(), list[bytes](), list[int]()

        def push_on(into: list[bytes], number: int) -> None:
            for count in itertools.takewhile(lambda _: not over.is_set(), itertools.count()):
                value = b"%d of %d" % (count, number)
                with contextlib.suppress(jjq.StoreError):  # the interrupted thread was writing this value
                    act(value)
                    into.append(value)

        others = [
            threading.Thread(target=push_on, args=(each, number), daemon=True) for number, each in enumerate(pushed)
        ]
        for each in others:
            each.start()

        def push_and_be_met() -> None:
            # A lone push always makes the same calls. With other threads, it may lead, follow, or do both.
            for number in range(420 if among else 60):
                value = b"%d" % number
                sys.setprofile(Interrupting(1 + number % 60, {partition.__file__, group_commit.__file__}))
                try:
                    act(value)
                    mine.append(value)
                except TooLong:
                    met.append(number)
                finally:
                    sys.setprofile(None)
            over.set()

        others.append(threading.Thread(target=push_and_be_met, daemon=True))
        others[-1].start()
        for each in reversed(others):
            each.join(60)
        assert not any(each.is_alive() for each in others)
        assert len(met) > (30 if among else 5)
        topic.push(b"last")
        found = topic.read().read_all()["value"].to_pylist()
        assert len(set(found)) == len(found)
        assert set(found) >= {b"first", b"last", *mine, *itertools.chain(*pushed)}
        for each in pushed:
            assert [value for value in found if value in set(each)] == each
        assert_intact(store)


def open_files(directory: Path) -> list[str]:
    """The files that this process has open in a directory."""
    found = []
    for fd in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            found.append(str(fd.readlink()))
    return [each for each in found if each.startswith(str(directory))]


@pytest.mark.parametrize("opening", [files.create, files.open_rw, files.open_ro, files.open_lock, files.sync_dir])
def test_exception_right_after_an_open_call_leaks_no_file(tmp_path: Path, opening: Callable[[Path], object]) -> None:
    """A signal handler runs when the interrupted call returns, here the one that opens a file. The profiler raises at
    the same point.
    """
    path = tmp_path if opening is files.sync_dir else tmp_path / "file"
    if opening in (files.open_rw, files.open_ro):
        path.touch()
    left = [True]

    def profile(frame: FrameType, event: str, done: object) -> None:
        if event == "c_return" and left and open_files(tmp_path):
            left.clear()
            raise TooLong

    sys.setprofile(profile)
    try:
        with contextlib.suppress(TooLong):
            opening(path)
    finally:
        sys.setprofile(None)
    assert not left
    assert open_files(tmp_path) == []


def test_exception_before_a_compaction_footer_is_written_leaks_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def too_long(*_: object) -> bytes:
        raise TooLong

    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic = store.create_topic("t", sync="none", segment_rows=1)
        topic.push(b"first")
        topic.push(b"second")
        with monkeypatch.context() as patched:
            patched.setattr("jjq.format.sealed.build_footer", too_long)
            with pytest.raises(TooLong):
                store.maintain()
        gone = [each for each in open_files(tmp_path) if each.endswith(".arrow (deleted)")]
        assert gone == []
        assert_intact(store)
