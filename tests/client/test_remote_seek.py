"""A remote seek that races with a poll from another thread."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import jjq
from tests.support.brokers import serving


class Noting:
    """A lock that records when a thread waits for it."""

    def __init__(self) -> None:
        self.lock, self.awaited = threading.Lock(), threading.Event()

    def __enter__(self) -> None:
        if not self.lock.acquire(blocking=False):
            self.awaited.set()
            self.lock.acquire()

    def __exit__(self, *_: object) -> None:
        self.lock.release()


def test_records_polled_during_a_seek_are_not_polled_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    begun, sought = threading.Event(), threading.Event()
    with (
        serving(tmp_path / "store", "--no-http") as broker,
        jjq.connect(broker.flight) as store,
        ThreadPoolExecutor(1) as threads,
    ):
        store.create_topic("t").push_many([b"%d" % i for i in range(20)])
        subscriber: Any = store.create_subscriber("t", "s")
        subscriber._seek_lock = noting = Noting()
        connection = subscriber._session.connection
        act = connection.act

        def acting(name: str, **about: Any) -> Any:
            if name == "poll" and not begun.is_set():
                begun.set()
                sought.wait(30)
            told = act(name, **about)
            if name == "seek":
                sought.set()
                while not (polled.done() or noting.awaited.is_set()):
                    noting.awaited.wait(0.01)
            return told

        monkeypatch.setattr(connection, "act", acting)
        polled = threads.submit(subscriber.poll, 1, 30)
        begun.wait(30)
        subscriber.seek(10)
        assert [each.offset for each in polled.result(30)] == [10]
        assert [each.offset for each in subscriber.poll(1)] == [11]
        subscriber.close()


@pytest.mark.slow
def test_late_reply_to_a_close_does_not_leave_the_next_handle_locked(tmp_path, monkeypatch):
    with serving(tmp_path / "store", "--no-http") as broker, jjq.connect(broker.flight) as store:
        store.create_topic("t").push_many([b"a", b"b"])
        subscriber = store.create_subscriber("t", "s")
        connection = subscriber._session.connection
        act = connection.act

        def act_with_late_reply(name, **arguments):
            """Before the reply arrives, other threads poll with the next handle and retire it too."""
            monkeypatch.setattr(connection, "act", act)
            reply = act(name, **arguments)
            assert [record.value for record in subscriber.poll(1)] == [b"a"]
            subscriber._replace_handle_locked()
            return reply

        subscriber._replace_handle_locked()
        monkeypatch.setattr(connection, "act", act_with_late_reply)
        subscriber.positions()
        assert [record.value for record in subscriber.poll(1)] == [b"b"]
